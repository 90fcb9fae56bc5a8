//! Decides the next step of a manager's start from the evidence so far. Each `String` is a reason for the operator,
//! unless its comment says otherwise.

/// The facts about a start. The last four are `None` until a step has gathered them.
#[derive(Debug, Clone, Default)]
pub(super) struct Evidence {
    pub is_enforced: bool,
    /// True under `roadstead up`, where no member runs before the manager.
    pub starts_members: bool,
    pub may_share_bucket: bool,
    /// Present if an earlier start has marked the database as a copy.
    pub refusal: Option<String>,
    pub origin: Option<Origin>,
    pub managers: Option<OtherManagers>,
    pub witness: Option<Witness>,
    pub bucket: Option<BucketResponse>,
}

/// The relation between the database and this site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// A manager has used this database on the same boot of this machine.
    Restart,
    /// The operator has chosen this database, and no cell responds. A takeover replaces witnesses that cannot call. It
    /// does not get cells that follow other managers.
    Takeover,
    /// The fleet has neither a manager nor a witness yet.
    NewFleet,
    /// The fleet has a manager, but no member that could call.
    WithoutWitnesses,
    Unknown,
}

/// The state of the other managers, as far as they respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OtherManagers {
    Silent,
    /// At least one can read the claim.
    SameDatabase,
    /// One responds, and none can read the claim.
    OtherDatabase(String),
    /// The process of this name has this manager's ID and database.
    SameIdentity(String),
}

/// The event that has ended the wait for a witness.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Witness {
    /// A cell or gateway has called, or another manager works on this database.
    Member,
    Takeover,
    Objection(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BucketResponse {
    Silent,
    Objection(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Finds the [`Origin`], and writes the claim to the database.
    WriteClaim,
    AskManagers,
    /// Asks the managers again after a pause.
    WaitForManager(String),
    WaitForWitness,
    AskBucket,
    RepeatRefusal(String),
    /// Refuses this start and all later ones.
    MarkAsCopy(String),
    /// Refuses only this start.
    RefuseFleet(String),
    /// Refuses a copy of the data directory of the manager with this name.
    RefuseDirectory(String),
    /// Reads the database again, because it has a new owner ID.
    Reopen,
    /// Unless it is certain, the running manager keeps listening for an objection.
    Start {
        is_certain: bool,
    },
}

pub(super) fn next_step(evidence: &Evidence) -> Step {
    if let Some(reason) = evidence.refusal.as_ref().filter(|_| evidence.is_enforced) {
        return Step::RepeatRefusal(reason.clone());
    }
    let Some(origin) = evidence.origin else { return Step::WriteClaim };
    let is_certain = matches!(origin, Origin::Restart | Origin::Takeover | Origin::NewFleet);
    if !evidence.is_enforced {
        return Step::Start { is_certain };
    }

    let Some(managers) = evidence.managers.clone() else { return Step::AskManagers };
    match managers {
        OtherManagers::SameIdentity(name) => Step::RefuseDirectory(name),
        // During a failover, the other manager may still read the former primary.
        OtherManagers::OtherDatabase(reason) if origin == Origin::Restart => Step::WaitForManager(reason),
        // Such a copy has members of its own, and can run at another time.
        OtherManagers::OtherDatabase(reason) if evidence.starts_members => Step::RefuseFleet(reason),
        OtherManagers::OtherDatabase(reason) => Step::MarkAsCopy(reason),
        OtherManagers::SameDatabase => Step::Start { is_certain: true },
        OtherManagers::Silent if is_certain => Step::Start { is_certain },
        OtherManagers::Silent => match (&evidence.witness, &evidence.bucket) {
            (Some(Witness::Objection(reason)), _) | (_, Some(BucketResponse::Objection(reason))) => {
                Step::MarkAsCopy(reason.clone())
            }
            (Some(Witness::Takeover), _) => Step::Reopen,
            (None, _) if origin == Origin::Unknown && !evidence.starts_members => Step::WaitForWitness,
            // The member that has called may be a copy too.
            (_, None) if evidence.may_share_bucket => Step::AskBucket,
            _ => Step::Start { is_certain: false },
        },
    }
}

#[cfg(test)]
mod tests {
    use super::Origin::{NewFleet, Restart, Takeover, Unknown, WithoutWitnesses};
    use super::OtherManagers::{OtherDatabase, SameDatabase, SameIdentity, Silent};
    use super::*;

    fn text() -> String {
        "reason".to_owned()
    }

    /// Removes the last digit from `number`, whose base is the number of `values`, and returns that value.
    fn pick<T: Clone>(number: &mut usize, values: &[T]) -> T {
        let value = values[*number % values.len()].clone();
        *number /= values.len();
        value
    }

    /// Includes the combinations that no sequence of steps gathers.
    fn all_evidence() -> Vec<Evidence> {
        let origins =
            [None, Some(Restart), Some(Takeover), Some(NewFleet), Some(WithoutWitnesses), Some(Unknown)];
        let managers =
            [None, Some(Silent), Some(SameDatabase), Some(OtherDatabase(text())), Some(SameIdentity(text()))];
        let witnesses =
            [None, Some(Witness::Member), Some(Witness::Takeover), Some(Witness::Objection(text()))];
        let buckets = [None, Some(BucketResponse::Silent), Some(BucketResponse::Objection(text()))];
        let combination = |mut number: usize| {
            let evidence = Evidence {
                is_enforced: pick(&mut number, &[false, true]),
                starts_members: pick(&mut number, &[false, true]),
                may_share_bucket: pick(&mut number, &[false, true]),
                refusal: pick(&mut number, &[None, Some(text())]),
                origin: pick(&mut number, &origins),
                managers: pick(&mut number, &managers),
                witness: pick(&mut number, &witnesses),
                bucket: pick(&mut number, &buckets),
            };
            (number == 0).then_some(evidence)
        };
        (0..).map_while(combination).collect()
    }

    /// Returns the name of each invariant, whether it applies, and whether it holds.
    fn invariants(evidence: &Evidence, step: &Step) -> Vec<(&'static str, bool, bool)> {
        let Evidence {
            is_enforced,
            starts_members,
            may_share_bucket,
            refusal,
            origin,
            managers,
            witness,
            bucket,
        } = evidence.clone();
        let starts = matches!(step, Step::Start { .. });
        let starts_enforced = starts && is_enforced;
        let refuses = matches!(
            step,
            Step::RepeatRefusal(_) | Step::MarkAsCopy(_) | Step::RefuseFleet(_) | Step::RefuseDirectory(_)
        );
        let has_proof = matches!(origin, Some(Restart | Takeover | NewFleet));
        let has_peer = managers == Some(SameDatabase);
        let is_vouched = has_proof || (is_enforced && has_peer);
        let has_rival = matches!(managers, Some(OtherDatabase(_)));
        let has_twin = matches!(managers, Some(SameIdentity(_)));
        let has_objection = matches!(witness, Some(Witness::Objection(_)))
            || matches!(bucket, Some(BucketResponse::Objection(_)));
        let nobody_can_call = starts_members || origin == Some(WithoutWitnesses);
        let is_known = match step {
            Step::WriteClaim => origin.is_some(),
            Step::AskManagers => managers.is_some(),
            Step::WaitForWitness => witness.is_some(),
            Step::AskBucket => bucket.is_some(),
            _ => false,
        };
        let acts = !matches!(step, Step::WriteClaim | Step::RepeatRefusal(_));

        vec![
            ("no step gathers a fact twice", true, !is_known),
            ("the claim comes first", acts, origin.is_some()),
            (
                "a marked copy does nothing",
                is_enforced && refusal.is_some(),
                matches!(step, Step::RepeatRefusal(_)),
            ),
            (
                "only an enforced safeguard waits or refuses",
                !is_enforced,
                starts || *step == Step::WriteClaim,
            ),
            ("a start has asked the managers", starts_enforced, managers.is_some()),
            ("no start beside a peer that cannot read the claim", starts_enforced, !has_rival),
            ("no start beside the same identity", starts_enforced, !has_twin),
            (
                "no start without a witness, the same boot or a takeover",
                starts_enforced && !nobody_can_call,
                is_vouched || witness == Some(Witness::Member),
            ),
            ("no uncertain start after an objection", starts_enforced && !is_vouched, !has_objection),
            (
                "no uncertain start before the bucket was asked",
                starts_enforced && !is_vouched && may_share_bucket,
                bucket.is_some(),
            ),
            (
                "a start is certain exactly with a proof or a peer",
                starts,
                *step == Step::Start { is_certain: is_vouched },
            ),
            ("silence refuses nothing", refuses, refusal.is_some() || has_rival || has_twin || has_objection),
            (
                "a restart is never marked as a copy",
                origin == Some(Restart),
                !matches!(step, Step::MarkAsCopy(_)),
            ),
            (
                "only a restart waits for a manager",
                matches!(step, Step::WaitForManager(_)),
                origin == Some(Restart) && has_rival,
            ),
            (
                "no wait for a call that cannot come or is not needed",
                nobody_can_call || is_vouched,
                *step != Step::WaitForWitness,
            ),
            (
                "only a takeover reopens the database",
                *step == Step::Reopen,
                witness == Some(Witness::Takeover),
            ),
        ]
    }

    #[test]
    fn every_combination_of_evidence_keeps_the_invariants() {
        let combinations = all_evidence();
        assert_eq!(combinations.len(), 16 * 6 * 5 * 4 * 3);

        let mut uses = std::collections::BTreeMap::new();
        for evidence in combinations {
            let step = next_step(&evidence);
            for (name, applies, holds) in invariants(&evidence, &step) {
                assert!(!applies || holds, "{name}: {step:?} after {evidence:?}");
                *uses.entry(name).or_insert(0) += usize::from(applies);
            }
        }
        assert!(uses.values().all(|count| *count > 0), "an invariant never applies: {uses:?}");
    }

    #[test]
    fn important_starts_take_the_documented_step() {
        let asked = |origin, managers| Evidence {
            is_enforced: true,
            may_share_bucket: true,
            origin: Some(origin),
            managers: Some(managers),
            ..Evidence::default()
        };
        let waited = |witness, bucket| Evidence { witness: Some(witness), bucket, ..asked(Unknown, Silent) };
        let under_up = |managers| Evidence { starts_members: true, ..asked(Unknown, managers) };
        let objection = Some(BucketResponse::Objection(text()));
        let start = |is_certain| Step::Start { is_certain };

        for (case, evidence, expected) in [
            ("a new fleet", asked(NewFleet, Silent), start(true)),
            ("a restart", asked(Restart, Silent), start(true)),
            (
                "a restart during a failover",
                asked(Restart, OtherDatabase(text())),
                Step::WaitForManager(text()),
            ),
            ("a second manager", asked(Unknown, SameDatabase), start(true)),
            ("a copied directory", asked(Unknown, SameIdentity(text())), Step::RefuseDirectory(text())),
            ("a copied database", asked(Unknown, OtherDatabase(text())), Step::MarkAsCopy(text())),
            ("a takeover", asked(Takeover, Silent), start(true)),
            (
                "a takeover beside the original",
                asked(Takeover, OtherDatabase(text())),
                Step::MarkAsCopy(text()),
            ),
            ("a reboot", asked(Unknown, Silent), Step::WaitForWitness),
            ("a cell calls", waited(Witness::Member, None), Step::AskBucket),
            ("no manager objects", waited(Witness::Member, Some(BucketResponse::Silent)), start(false)),
            ("the cell is a copy too", waited(Witness::Member, objection), Step::MarkAsCopy(text())),
            (
                "an objection during the wait",
                waited(Witness::Objection(text()), None),
                Step::MarkAsCopy(text()),
            ),
            ("a takeover during the wait", waited(Witness::Takeover, None), Step::Reopen),
            ("a reboot of `up`", under_up(Silent), Step::AskBucket),
            ("a copy of `up`", under_up(OtherDatabase(text())), Step::RefuseFleet(text())),
        ] {
            assert_eq!(next_step(&evidence), expected, "{case}");
        }
    }
}
