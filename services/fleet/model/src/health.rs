//! The reports of a fleet's members about their links and disks, and the problems that they show.
//!
//! Not here: collecting the reports (`manager-lifecycle`), and the other problems of a fleet (`status`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base_ids::Slug;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fleet::FleetRole;
use crate::status::FleetStatus;
use crate::upgrade::summarize;

/// This many unhealthy links between two zones, or within one, are shown as one problem.
const MIN_LINKS_PER_SUMMARY: usize = 3;

/// The faults that one member has reported for at least five seconds, and still reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthReport {
    pub role: FleetRole,
    #[schema(value_type = String)]
    pub name: Slug,
    pub zone: String,
    /// Time since the oldest of these faults was first reported.
    pub age_seconds: u64,
    /// The cells that this member cannot reach, although they are running.
    #[schema(value_type = Vec<String>)]
    pub links_down: Vec<Slug>,
    /// The cells to which this member loses its connection again and again.
    #[schema(value_type = Vec<String>)]
    pub links_unstable: Vec<Slug>,
    /// The cells to which a round trip takes more than 100 ms.
    #[schema(value_type = Vec<String>)]
    pub links_slow: Vec<Slug>,
    /// Time for which a write to the member's disk has been running. 0 unless the disk is stalled.
    pub disk_stalled_seconds: u64,
    /// The replicas of a cell that are cut off from their leader, are behind it, or cannot commit.
    pub replicas_not_serving: u32,
    /// True for a gateway that has routes, but reaches none of their cells.
    pub isolated: bool,
}

/// A fault of an edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EdgeFault {
    /// The name of the edge.
    #[schema(value_type = String)]
    pub name: Slug,
    pub kind: EdgeFaultKind,
    pub message: String,
}

/// The kind of an edge's fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EdgeFaultKind {
    /// The edge does not confirm the changes of links and sessions.
    NotFollowing,
    /// Browsers refuse its wildcard certificate.
    CertificateInvalid,
    CertificateExpiring,
}

impl EdgeFaultKind {
    pub const ALL: [EdgeFaultKind; 3] =
        [EdgeFaultKind::NotFollowing, EdgeFaultKind::CertificateInvalid, EdgeFaultKind::CertificateExpiring];

    pub fn as_str(self) -> &'static str {
        match self {
            EdgeFaultKind::NotFollowing => "not_following",
            EdgeFaultKind::CertificateInvalid => "certificate_invalid",
            EdgeFaultKind::CertificateExpiring => "certificate_expiring",
        }
    }

    fn alert(self) -> &'static str {
        match self {
            EdgeFaultKind::NotFollowing => "EdgeNotFollowing",
            EdgeFaultKind::CertificateInvalid => "EdgeCertificateInvalid",
            EdgeFaultKind::CertificateExpiring => "EdgeCertificateExpiring",
        }
    }
}

impl fmt::Display for EdgeFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "edge {}: {}", self.name, self.message)
    }
}

/// One unhealthy link, or all of those between two zones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkProblem {
    /// False for links that are only unstable or slow.
    pub is_down: bool,
    /// `ROLE/NAME` or `zone/NAME`.
    pub from: String,
    pub to: String,
    pub links: usize,
    pub message: String,
}

/// A member at one end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LinkEnd<'a> {
    role: FleetRole,
    name: &'a str,
    zone: &'a str,
}

/// The ends of a link, in ascending order.
type Link<'a> = [LinkEnd<'a>; 2];

impl FleetStatus {
    /// Returns the unhealthy links. A link that both of its ends report appears once, in its worse state.
    pub fn link_problems(&self) -> Vec<LinkProblem> {
        let zones: BTreeMap<&str, &str> =
            self.cells.iter().map(|cell| (cell.name.as_str(), cell.zone.as_str())).collect();

        let mut links: BTreeMap<Link<'_>, bool> = BTreeMap::new();
        for report in &self.reports {
            let source = LinkEnd { role: report.role, name: report.name.as_str(), zone: &report.zone };
            for (cells, is_down) in
                [(&report.links_down, true), (&report.links_unstable, false), (&report.links_slow, false)]
            {
                for name in cells.iter().map(Slug::as_str) {
                    let zone = zones.get(name).copied().unwrap_or_default();
                    let target = LinkEnd { role: FleetRole::Cell, name, zone };
                    *links.entry([source.min(target), source.max(target)]).or_default() |= is_down;
                }
            }
        }

        let mut groups: BTreeMap<(bool, [&str; 2]), Vec<Link<'_>>> = BTreeMap::new();
        for ([from, to], is_down) in links {
            let zones = [from.zone.min(to.zone), from.zone.max(to.zone)];
            groups.entry((is_down, zones)).or_default().push([from, to]);
        }

        let mut problems = Vec::new();
        for ((is_down, zones), links) in groups.into_iter().rev() {
            if links.len() >= MIN_LINKS_PER_SUMMARY {
                problems.push(describe_zones(is_down, zones, &links));
            } else {
                problems.extend(links.into_iter().map(|link| describe_link(is_down, link)));
            }
        }
        problems
    }

    /// Returns the cells that some of the running managers reach and others do not.
    pub fn disputed_cells(&self) -> BTreeSet<&Slug> {
        let managers =
            self.members.iter().filter(|member| member.role == FleetRole::Manager && member.online);
        let managers = managers.count();
        let mut cells: BTreeSet<&Slug> =
            self.manager_reports().flat_map(|report| &report.links_down).collect();
        cells.retain(|cell| {
            self.manager_reports().filter(|report| report.links_down.contains(cell)).count() < managers
        });
        cells
    }

    fn manager_reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.reports.iter().filter(|report| report.role == FleetRole::Manager)
    }

    /// Returns the alert and the message of each problem in the members' reports.
    pub(crate) fn reported_problems(&self) -> Vec<(&'static str, String)> {
        let mut problems = Vec::new();
        for report in &self.reports {
            let HealthReport { role, name, disk_stalled_seconds, replicas_not_serving, .. } = report;
            if *disk_stalled_seconds > 0 {
                let message = format!(
                    "the disk of {role} {name} has not completed a write for {disk_stalled_seconds} s"
                );
                problems.push(("DiskStalled", message));
            }
            if report.isolated {
                problems.push(("GatewayIsolated", format!("{role} {name} reaches no cell")));
            }
            if *replicas_not_serving > 0 {
                let message = format!("replicas on {role} {name} that do not serve: {replicas_not_serving}");
                problems.push(("ReplicasNotServing", message));
            }
        }

        problems.extend(self.edge_faults.iter().map(|fault| (fault.kind.alert(), fault.to_string())));

        for link in self.link_problems() {
            problems.push((if link.is_down { "LinkDown" } else { "LinkDegraded" }, link.message));
        }

        let disputed = self.disputed_cells();
        for report in self.manager_reports() {
            let cells = report.links_down.iter().filter(|cell| disputed.contains(cell));
            let cells: Vec<String> = cells.map(ToString::to_string).collect();
            if !cells.is_empty() {
                let message = format!(
                    "the managers disagree: {} cannot reach {}, but another manager can",
                    report.name,
                    summarize(&cells)
                );
                problems.push(("ManagersDisagree", message));
            }
        }
        problems
    }
}

fn describe_state(is_down: bool) -> &'static str {
    if is_down { "down" } else { "unstable or slow" }
}

fn describe_link(is_down: bool, link: Link<'_>) -> LinkProblem {
    let [first, second] = link.map(|LinkEnd { role, name, zone }| format!("{role} {name} (zone {zone})"));
    let [from, to] = link.map(|LinkEnd { role, name, .. }| format!("{role}/{name}"));
    let message = format!("the link between {first} and {second} is {}", describe_state(is_down));
    LinkProblem { is_down, from, to, links: 1, message }
}

fn describe_zones(is_down: bool, [first, second]: [&str; 2], links: &[Link<'_>]) -> LinkProblem {
    // The member with the most links comes first, because it is the likeliest cause.
    let mut counts: BTreeMap<LinkEnd<'_>, usize> = BTreeMap::new();
    for end in links.iter().flatten() {
        *counts.entry(*end).or_default() += 1;
    }
    let mut ends: Vec<(LinkEnd<'_>, usize)> = counts.into_iter().collect();
    ends.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let names: Vec<String> = ends.iter().map(|(end, _)| end.name.to_owned()).collect();

    let place = match first == second {
        true => format!("within zone {first}"),
        false => format!("between zones {first} and {second}"),
    };
    let message =
        format!("{} links {place} are {}: {}", links.len(), describe_state(is_down), summarize(&names));
    LinkProblem {
        is_down,
        from: format!("zone/{first}"),
        to: format!("zone/{second}"),
        links: links.len(),
        message,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::status::CellStatus;

    /// Returns a report without faults. The first letter of `name` is the member's zone.
    pub(crate) fn report(role: FleetRole, name: &str) -> HealthReport {
        HealthReport {
            role,
            name: name.parse().unwrap(),
            zone: name[..1].to_owned(),
            age_seconds: 5,
            links_down: Vec::new(),
            links_unstable: Vec::new(),
            links_slow: Vec::new(),
            disk_stalled_seconds: 0,
            replicas_not_serving: 0,
            isolated: false,
        }
    }

    /// `links` has a word for each report of a cell: `a1-b1` for a link that is down, and `a1~b1` for a slow one.
    fn messages(links: &str) -> Vec<String> {
        let mut status = FleetStatus::default();
        for word in links.split(' ') {
            let (from, to) = word.split_once(['-', '~']).unwrap();
            let mut source = report(FleetRole::Cell, from);
            let cells = if word.contains('-') { &mut source.links_down } else { &mut source.links_slow };
            cells.push(to.parse().unwrap());
            status.reports.push(source);

            let zone = to[..1].to_owned();
            status.cells.push(CellStatus { name: to.parse().unwrap(), zone, reachable: true, stats: None });
        }
        status.link_problems().into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn links_are_named_once_and_many_are_summarized() {
        let down = "the link between cell a1 (zone a) and cell b1 (zone b) is down";
        let slow = "the link between cell a1 (zone a) and cell c1 (zone c) is unstable or slow";
        for (links, expected) in [
            ("a1-b1 b1-a1", vec![down]),
            ("a1~b1 b1-a1", vec![down]),
            ("c1~a1 a1-b1", vec![down, slow]),
            ("a1-c1 a2-c1 c1-a3 c1-a1", vec!["3 links between zones a and c are down: c1, a1, a2, a3"]),
            ("a1~a2 a1~a3 a2~a3 a1-b1", vec![down, "3 links within zone a are unstable or slow: a1, a2, a3"]),
        ] {
            assert_eq!(messages(links), expected, "{links}");
        }
    }
}
