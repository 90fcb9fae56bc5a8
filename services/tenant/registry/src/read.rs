//! `get` and `list`.
//!
//! What `resourceVersion` means follows
//! <https://kubernetes.io/docs/reference/using-api/api-concepts/#resource-versions>: unset is linearizable,
//! `0` is whatever this replica has, a number is "not older than" unless the client asks for exactly it.

mod token;

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Field, FieldError, FieldSelector, Gvr, LabelSelector, Object, Status, mark};
use store_mvcc::{ReadError, Revision, Snapshot};

use crate::context::{Context, GetOptions, List, ListOptions};
use crate::convert;
use crate::error::read_status;
use crate::registry::{Registry, key_name, object};
use crate::resource::Resource;
use token::Token;

/// How long a read waits for a revision that this replica has not applied yet; upstream's watch cache
/// waits as long.
const FRESHNESS_WAIT: Duration = Duration::from_secs(3);

/// Objects of a [`Scan`] that are looked up at once: enough that finding the place again costs nothing beside them.
const SCAN_OBJECTS: u64 = 256;

impl Registry {
    pub async fn get(
        &self,
        _ctx: &Context,
        of: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: &GetOptions,
    ) -> Result<Arc<Object>, Status> {
        let resource = self.resource(of)?;
        // Upstream has no reason for this one.
        let asked = parse_revision(&options.resource_version)
            .map_err(|error| Status::unclassified(error.to_string()))?;
        match asked {
            None => drop(self.barrier().await?),
            Some(0) => {}
            Some(at_least) => self.wait_for(at_least).await?,
        }
        let entry = self
            .entry(&resource, namespace.unwrap_or_default(), name)
            .ok_or_else(|| Status::not_found(&resource.gvr, name))?;
        self.served(&resource, &entry).await
    }

    pub async fn list(
        &self,
        ctx: &Context,
        of: &Gvr,
        namespace: Option<&str>,
        options: &ListOptions,
    ) -> Result<List, Status> {
        let (mut list, rest) = self.scan(ctx, of, namespace, options).await?;
        rest.append_to(&mut list)?;
        Ok(list)
    }

    /// [`Registry::list`] for whoever can begin before all objects were looked up: the list with its first items,
    /// and the others, which are of the same revision whenever they are taken.
    pub async fn scan(
        &self,
        ctx: &Context,
        of: &Gvr,
        namespace: Option<&str>,
        options: &ListOptions,
    ) -> Result<(List, Scan), Status> {
        let resource = &self.resource(of)?;
        check_list_options(options)?;
        let selection = Selection::new(resource, namespace, &options.labels, &options.fields)?;

        let mut after = None;
        let mut begun_ms = self.now().as_millisecond();
        let mut asked = None;
        let snapshot = if options.continue_token.is_empty() {
            asked = parse_revision(&options.resource_version)
                .map_err(|error| Status::bad_request(format!("invalid resource version: {error}")))?;
            self.snapshot_for(resource, options, asked).await?
        } else {
            let token = Token::decode(&options.continue_token)
                .map_err(|why| Status::bad_request(format!("invalid continue token: {why}")))?;
            if !matches!(&*options.resource_version, "" | "0") {
                let why = "specifying resource version is not allowed when using continue";
                return Err(Status::bad_request(why));
            }
            let start = selection.prefix.clone() + &token.start;
            let snapshot = self.snapshot_of_token(resource, &token, begun_ms).await?;
            after = Some(start);
            if token.rv >= 0 {
                begun_ms = token.begun_ms;
            }
            snapshot
        };
        // Upstream's watch cache knows no pages; clients that ask for "0" expect everything at once.
        let limit = if asked == Some(0) { 0 } else { options.limit };
        let by_webhook = resource.custom().filter(|custom| custom.may_need_webhook() && !ctx.is_loop());
        let revision = snapshot.revision.0;
        if limit == 0 && by_webhook.is_none() {
            let mut rest = Scan(Some(Cursor { selection, snapshot, after: after.map(Arc::from) }));
            let items = rest.next().transpose()?.unwrap_or_default();
            return Ok((List { revision, items, ..List::default() }, rest));
        }
        let Page { items, more_after } = page(&selection, &snapshot, after.as_deref(), limit)?;
        let mut list = List { revision, items, ..List::default() };
        if let Some(last) = more_after {
            let start = last.strip_prefix(&*selection.prefix).unwrap_or_default();
            list.continue_token = Some(Token::new(revision, start, begun_ms).encode());
            let remaining = || snapshot.range(&selection.prefix, Some(&last)).count() as u64;
            list.remaining = selection.is_everything().then(remaining);
        }
        if let Some(custom) = by_webhook {
            // The webhook gets all of them in one call, and only then shows what selectors look at.
            self.serve_all(custom, &mut list.items).await?;
            list.items.retain(|item| selection.selects(item));
        }
        Ok((list, Scan::default()))
    }

    async fn snapshot_for(
        &self,
        resource: &Resource,
        options: &ListOptions,
        asked: Option<u64>,
    ) -> Result<Snapshot, Status> {
        let space = self.group.space();
        match asked {
            None => {
                self.barrier().await?;
                Ok(space.snapshot(&resource.collection))
            }
            Some(0) => Ok(space.snapshot(&resource.collection)),
            Some(at) => {
                self.wait_for(at).await?;
                let exact = match &*options.resource_version_match {
                    "Exact" => true,
                    // From before there was a match parameter: a limited list at a revision is exact.
                    "" => options.limit > 0,
                    _ => false,
                };
                if !exact {
                    return Ok(space.snapshot(&resource.collection));
                }
                space.snapshot_at(&resource.collection, Revision(at)).map_err(|cause| match cause {
                    ReadError::Compacted { .. } => {
                        Status::expired("The resourceVersion for the provided list is too old.")
                    }
                    other => read_status(&other),
                })
            }
        }
    }

    async fn snapshot_of_token(
        &self,
        resource: &Resource,
        token: &Token,
        now_ms: i64,
    ) -> Result<Snapshot, Status> {
        let space = self.group.space();
        let Ok(at) = u64::try_from(token.rv) else {
            // Handed out with a 410: goes on inconsistently, from now.
            self.barrier().await?;
            return Ok(space.snapshot(&resource.collection));
        };
        let too_old = || Status::expired_with_continue(CONTINUE_TOO_OLD, token.renewed().encode());
        // Where nothing has changed the past could be shown for ever, but how long a token lives must not
        // depend on who else writes: clients are promised that stale ones end.
        if now_ms.saturating_sub(token.begun_ms) > space.limits().history_ms {
            return Err(too_old());
        }
        self.wait_for(at).await?;
        space.snapshot_at(&resource.collection, Revision(at)).map_err(|cause| match cause {
            ReadError::Compacted { .. } => too_old(),
            other => read_status(&other),
        })
    }

    /// Until this replica has applied `at_least`; 504 if that takes too long, as for a revision from
    /// another cluster.
    pub(crate) async fn wait_for(&self, at_least: u64) -> Result<(), Status> {
        let space = self.group.space();
        if space.revision().0 >= at_least {
            return Ok(());
        }
        // A follower may be behind what another replica told the client.
        if self.barrier().await? >= at_least {
            return Ok(());
        }
        let deadline = tokio::time::Instant::now() + FRESHNESS_WAIT;
        while tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
            if space.revision().0 >= at_least {
                return Ok(());
            }
        }
        Err(Status::too_large_resource_version(at_least, space.revision().0))
    }
}

const CONTINUE_TOO_OLD: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// The items of a list that have not been looked up yet, some at a time. By default there are none.
#[derive(Default)]
pub struct Scan(Option<Cursor>);

struct Cursor {
    selection: Selection,
    snapshot: Snapshot,
    after: Option<Arc<str>>,
}

impl Scan {
    /// Makes `list` whole. 500 for an object that cannot be read.
    pub fn append_to(self, list: &mut List) -> Result<(), Status> {
        for items in self {
            list.items.extend(items?);
        }
        Ok(())
    }
}

impl Iterator for Scan {
    type Item = Result<Vec<Arc<Object>>, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let cursor = self.0.take()?;
        let found = page(&cursor.selection, &cursor.snapshot, cursor.after.as_deref(), SCAN_OBJECTS);
        Some(found.map(|Page { items, more_after }| {
            self.0 = more_after.map(|last| Cursor { after: Some(last), ..cursor });
            items
        }))
    }
}

#[derive(Default)]
struct Page {
    items: Vec<Arc<Object>>,
    /// The last item's key, if another selected object follows it.
    more_after: Option<Arc<str>>,
}

/// Up to `limit` selected objects; all of them for 0.
fn page(selection: &Selection, snapshot: &Snapshot, after: Option<&str>, limit: u64) -> Result<Page, Status> {
    let resource = &selection.resource;
    let mut page = Page::default();
    // One name pins the answer down: no walk over the collection.
    if let Some(name) = selection.single_key(resource) {
        if let Some(entry) = snapshot.entries.get(&*name) {
            let found = shown(resource, entry)?;
            if selection.may_select(&found) {
                page.items.push(convert::served_object(resource, &found)?);
            }
        }
        return Ok(page);
    }
    let mut last = None;
    for entry in snapshot.range(&selection.prefix, after) {
        if selection.rules_out(entry) {
            continue;
        }
        let found = shown(resource, entry)?;
        if !selection.may_select(&found) {
            continue;
        }
        if limit > 0 && page.items.len() as u64 == limit {
            page.more_after = last.map(Arc::clone);
            break;
        }
        last = Some(&entry.key.name);
        page.items.push(convert::served_object(resource, &found)?);
    }
    Ok(page)
}

/// What selectors look at: the object as it is stored or, for custom resources, as their version shows it. Those
/// that a webhook converts are converted later, all at once.
pub(crate) fn shown(resource: &Resource, entry: &store_mvcc::Entry) -> Result<Arc<Object>, Status> {
    match resource.custom().filter(|custom| !custom.may_need_webhook()) {
        Some(custom) => custom.serve(entry),
        None => object(entry),
    }
}

/// Which objects of a collection a list or watch is about.
#[derive(Clone)]
pub(crate) struct Selection {
    /// `<namespace>/`, or empty for everything.
    pub(crate) prefix: String,
    labels: LabelSelector,
    fields: FieldSelector,
    /// What [`Selection::rules_out`] asks of an entry's mark.
    marks: u64,
    resource: Resource,
}

impl Selection {
    pub(crate) fn new(
        resource: &Resource,
        namespace: Option<&str>,
        labels: &LabelSelector,
        fields: &FieldSelector,
    ) -> Result<Selection, Status> {
        let strategy = resource.strategy();
        for (path, _, _) in &fields.terms {
            let known = path == "metadata.name"
                || (resource.namespaced && path == "metadata.namespace")
                || strategy.selects(path);
            if !known {
                let says_which = resource.is_custom() || !strategy.selectable().is_empty();
                return Err(Status::bad_request(if says_which {
                    format!("field label not supported: {path}")
                } else {
                    format!(
                        "{path:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
                    )
                }));
            }
        }
        let prefix = match namespace.filter(|namespace| resource.namespaced && !namespace.is_empty()) {
            Some(namespace) => format!("{namespace}/"),
            None => String::new(),
        };
        let marks = mark::of_selector(labels);
        Ok(Selection {
            prefix,
            labels: labels.clone(),
            fields: fields.clone(),
            marks,
            resource: resource.clone(),
        })
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// The one key that can match, if the selectors name it.
    fn single_key(&self, resource: &Resource) -> Option<String> {
        let name = self.fields.single_name()?;
        if !resource.namespaced {
            return Some(key_name(resource, "", name));
        }
        let namespace = self.prefix.strip_suffix('/')?;
        Some(key_name(resource, namespace, name))
    }

    /// Whether its labels alone say that it is not selected, at a glance. What never was looked at has no mark.
    pub(crate) fn rules_out(&self, entry: &store_mvcc::Entry) -> bool {
        mark::rules_out(entry.mark.get(), self.marks)
    }

    /// [`Selection::selects`], as far as it can be said of an object that a webhook is still to convert.
    pub(crate) fn may_select(&self, object: &Object) -> bool {
        let waits = self.resource.custom().is_some_and(|custom| custom.needs_webhook(object));
        if waits { self.labels.matches(&object.header.labels) } else { self.selects(object) }
    }

    pub(crate) fn in_scope(&self, key: &str) -> bool {
        key.starts_with(&self.prefix)
    }

    pub(crate) fn selects(&self, object: &Object) -> bool {
        self.labels.matches(&object.header.labels)
            && (self.fields.is_everything()
                || self.fields.matches(|path| match path {
                    "metadata.name" => object.header.name.to_string(),
                    "metadata.namespace" => object.header.namespace.as_deref().unwrap_or_default().to_owned(),
                    other => self.resource.strategy().select(object, other),
                }))
    }
}

/// `None` when unset.
pub(crate) fn parse_revision(text: &str) -> Result<Option<u64>, FieldError> {
    if text.is_empty() {
        return Ok(None);
    }
    let why = match text.parse() {
        _ if !text.bytes().all(|byte| byte.is_ascii_digit()) => "invalid syntax",
        Ok(revision) => return Ok(Some(revision)),
        Err(_) => "value out of range",
    };
    let why = format!("strconv.ParseUint: parsing {text:?}: {why}");
    Err(Field::new("resourceVersion").invalid(text, why))
}

fn check_list_options(options: &ListOptions) -> Result<(), Status> {
    let field = Field::new("resourceVersionMatch");
    let mut errors = Vec::new();
    let matched = &*options.resource_version_match;
    if !matched.is_empty() {
        if options.resource_version.is_empty() {
            errors.push(
                field.forbidden("resourceVersionMatch is forbidden unless resourceVersion is provided"),
            );
        }
        if !options.continue_token.is_empty() {
            errors.push(field.forbidden("resourceVersionMatch is forbidden when continue is provided"));
        }
        if !["Exact", "NotOlderThan"].contains(&matched) {
            errors.push(field.not_supported(matched, &["Exact", "NotOlderThan", ""]));
        }
        if matched == "Exact" && options.resource_version == "0" {
            errors.push(
                field.forbidden("resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\""),
            );
        }
    }
    if options.send_initial_events.is_some() {
        errors.push(Field::new("sendInitialEvents").forbidden("sendInitialEvents is forbidden for list"));
    }
    if errors.is_empty() { Ok(()) } else { Err(invalid_options(&errors)) }
}

pub(crate) fn invalid_options(errors: &[FieldError]) -> Status {
    Status::invalid("meta.k8s.io", "ListOptions", "", errors)
}
