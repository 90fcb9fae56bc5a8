//! The `get` and `list` verbs.
//!
//! `resourceVersion` follows
//! <https://kubernetes.io/docs/reference/using-api/api-concepts/#resource-versions>. Unset means a
//! linearizable read, `0` means this replica's current state, and any other number means "not older than"
//! unless the client requests an exact match.

mod token;

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{FieldError, FieldPath, FieldSelector, Gvr, LabelSelector, Object, Status, label_bloom};
use store_mvcc::{CollectionSnapshot, ReadError, Revision};

use crate::context::{GetOptions, ListOptions, ObjectList, RequestContext};
use crate::convert;
use crate::error::read_status;
use crate::registry::{Registry, key_name, object_from_entry};
use crate::resource::ResourceHandle;
use token::ContinueToken;

/// How long a read waits for a revision that this replica has not applied yet; upstream's watch cache
/// waits as long.
const FRESHNESS_WAIT: Duration = Duration::from_secs(3);

/// Number of objects that a [`ListScan`] reads per batch. It is large enough that the seek before each batch
/// is negligible.
const SCAN_BATCH_SIZE: u64 = 256;

impl Registry {
    /// Returns one object in the API version of `gvr`. The read is linearizable unless `options` sets a
    /// `resourceVersion`.
    ///
    /// # Errors
    /// `NotFound` (404) if the resource or object does not exist. `Timeout` (504) if this replica does not
    /// reach the requested revision within three seconds.
    pub async fn get(
        &self,
        _ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: &GetOptions,
    ) -> Result<Arc<Object>, Status> {
        let resource = self.resource(gvr)?;
        // Upstream returns this error without a `reason`.
        let requested = parse_revision(&options.resource_version)
            .map_err(|error| Status::unclassified(error.to_string()))?;
        match requested {
            None => drop(self.read_barrier().await?),
            Some(0) => {}
            Some(min_revision) => self.wait_for_revision(min_revision).await?,
        }
        let entry = self
            .entry(&resource, namespace.unwrap_or_default(), name)
            .ok_or_else(|| Status::not_found(&resource.gvr, name))?;
        self.served_object(&resource, &entry).await
    }

    /// Lists the objects that match the label and field selectors, in key order and from one consistent
    /// snapshot.
    ///
    /// `namespace` is `None` for all namespaces or for a cluster-scoped resource. Without a `resourceVersion`
    /// the read is linearizable. With `0` it uses this replica's current state and ignores `limit`. Any other
    /// value means "not older than", unless `resourceVersionMatch` is `Exact`, or is unset while `limit` is
    /// set.
    ///
    /// Returns the items in the API version of `gvr` and the snapshot's revision. If `limit` cuts the list
    /// short, the result has a continue token for the next page of the same snapshot. Use [`Registry::scan`]
    /// to stream a large list.
    ///
    /// # Errors
    /// - `BadRequest` (400): the `resourceVersion` or continue token is malformed, or a field is not
    ///   selectable.
    /// - `NotFound` (404): the resource is unknown.
    /// - `Expired` (410): the revision was compacted or the continue token is too old.
    /// - `Invalid` (422): the options contradict each other.
    /// - `Timeout` (504): this replica does not reach the requested revision within three seconds.
    ///
    /// Upstream: `Store.List` in `apiserver/pkg/registry/generic/registry/store.go`.
    pub async fn list(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        options: &ListOptions,
    ) -> Result<ObjectList, Status> {
        let (mut list, remaining) = self.scan(ctx, gvr, namespace, options).await?;
        remaining.append_to(&mut list)?;
        Ok(list)
    }

    /// Like [`Registry::list`], for callers that stream the response. Returns the list with its first items
    /// and an iterator over the remaining items, all from the same revision.
    pub async fn scan(
        &self,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        options: &ListOptions,
    ) -> Result<(ObjectList, ListScan), Status> {
        let resource = &self.resource(gvr)?;
        check_list_options(options)?;
        let selection = SelectionPredicate::new(resource, namespace, &options.labels, &options.fields)?;

        let mut after = None;
        let mut begun_ms = self.now().as_millisecond();
        let mut requested = None;
        let snapshot = if options.continue_token.is_empty() {
            requested = parse_revision(&options.resource_version)
                .map_err(|error| Status::bad_request(format!("invalid resource version: {error}")))?;
            self.snapshot_for(resource, options, requested).await?
        } else {
            let token = ContinueToken::decode(&options.continue_token)
                .map_err(|detail| Status::bad_request(format!("invalid continue token: {detail}")))?;
            if !matches!(&*options.resource_version, "" | "0") {
                let detail = "specifying resource version is not allowed when using continue";
                return Err(Status::bad_request(detail));
            }
            let start = selection.prefix.clone() + &token.start;
            let snapshot = self.snapshot_for_token(resource, &token, begun_ms).await?;
            after = Some(start);
            if token.rv >= 0 {
                begun_ms = token.begun_ms;
            }
            snapshot
        };
        // Upstream's watch cache does not paginate, so clients that request "0" expect the whole list.
        let limit = if requested == Some(0) { 0 } else { options.limit };
        let needing_conversion =
            resource.custom().filter(|custom| custom.may_need_webhook() && !ctx.is_internal());
        let revision = snapshot.revision.0;
        if limit == 0 && needing_conversion.is_none() {
            let mut rest = ListScan(Some(ScanCursor { selection, snapshot, after: after.map(Arc::from) }));
            let items = rest.next().transpose()?.unwrap_or_default();
            return Ok((ObjectList { revision, items, ..ObjectList::default() }, rest));
        }
        let ListPage { items, more_after } = read_page(&selection, &snapshot, after.as_deref(), limit)?;
        let mut list = ObjectList { revision, items, ..ObjectList::default() };
        if let Some(last_key) = more_after {
            let start = last_key.strip_prefix(&*selection.prefix).unwrap_or_default();
            list.continue_token = Some(ContinueToken::new(revision, start, begun_ms).encode());
            let remaining = || snapshot.range(&selection.prefix, Some(&last_key)).count() as u64;
            list.remaining = selection.is_everything().then(remaining);
        }
        if let Some(custom) = needing_conversion {
            // Convert all items in one webhook call. Field selectors can only be evaluated on the converted
            // objects.
            self.serve_all(custom, &mut list.items).await?;
            list.items.retain(|item| selection.matches(item));
        }
        Ok((list, ListScan::default()))
    }

    async fn snapshot_for(
        &self,
        resource: &ResourceHandle,
        options: &ListOptions,
        requested: Option<u64>,
    ) -> Result<CollectionSnapshot, Status> {
        let space = self.group.space();
        match requested {
            None => {
                self.read_barrier().await?;
                Ok(space.snapshot(&resource.collection))
            }
            Some(0) => Ok(space.snapshot(&resource.collection)),
            Some(revision) => {
                self.wait_for_revision(revision).await?;
                let exact = match &*options.resource_version_match {
                    "Exact" => true,
                    // Legacy behavior from before `resourceVersionMatch`: a list with a limit and a revision
                    // is exact.
                    "" => options.limit > 0,
                    _ => false,
                };
                if !exact {
                    return Ok(space.snapshot(&resource.collection));
                }
                space.snapshot_at(&resource.collection, Revision(revision)).map_err(|cause| match cause {
                    ReadError::Compacted { .. } => {
                        Status::expired("The resourceVersion for the provided list is too old.")
                    }
                    other => read_status(&other),
                })
            }
        }
    }

    async fn snapshot_for_token(
        &self,
        resource: &ResourceHandle,
        token: &ContinueToken,
        now_ms: i64,
    ) -> Result<CollectionSnapshot, Status> {
        let space = self.group.space();
        let Ok(revision) = u64::try_from(token.rv) else {
            // This token was sent with a 410. It continues inconsistently from the latest revision.
            self.read_barrier().await?;
            return Ok(space.snapshot(&resource.collection));
        };
        let too_old = || Status::expired_with_continue(CONTINUE_TOO_OLD, token.at_latest_revision().encode());
        // Without writes, an old snapshot would stay readable forever. Expire tokens by age anyway, because
        // clients rely on expiry and it must not depend on other writers.
        if now_ms.saturating_sub(token.begun_ms) > space.limits().history_ms {
            return Err(too_old());
        }
        self.wait_for_revision(revision).await?;
        space.snapshot_at(&resource.collection, Revision(revision)).map_err(|cause| match cause {
            ReadError::Compacted { .. } => too_old(),
            other => read_status(&other),
        })
    }

    /// Waits until this replica has applied `min_revision`. Returns 504 on timeout, for example for a
    /// revision from another cluster.
    pub(crate) async fn wait_for_revision(&self, min_revision: u64) -> Result<(), Status> {
        let space = self.group.space();
        if space.revision().0 >= min_revision {
            return Ok(());
        }
        // A follower may be behind the revision that another replica returned to the client.
        if self.read_barrier().await? >= min_revision {
            return Ok(());
        }
        let deadline = tokio::time::Instant::now() + FRESHNESS_WAIT;
        while tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
            if space.revision().0 >= min_revision {
                return Ok(());
            }
        }
        Err(Status::too_large_resource_version(min_revision, space.revision().0))
    }
}

const CONTINUE_TOO_OLD: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// An iterator over the remaining items of a list, in batches. The default value is empty.
#[derive(Default)]
pub struct ListScan(Option<ScanCursor>);

struct ScanCursor {
    selection: SelectionPredicate,
    snapshot: CollectionSnapshot,
    after: Option<Arc<str>>,
}

impl ListScan {
    /// Appends all remaining items to `list`. Returns 500 if an object cannot be read.
    pub fn append_to(self, list: &mut ObjectList) -> Result<(), Status> {
        for items in self {
            list.items.extend(items?);
        }
        Ok(())
    }
}

impl Iterator for ListScan {
    type Item = Result<Vec<Arc<Object>>, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let cursor = self.0.take()?;
        let page = read_page(&cursor.selection, &cursor.snapshot, cursor.after.as_deref(), SCAN_BATCH_SIZE);
        Some(page.map(|ListPage { items, more_after }| {
            self.0 = more_after.map(|last| ScanCursor { after: Some(last), ..cursor });
            items
        }))
    }
}

#[derive(Default)]
struct ListPage {
    items: Vec<Arc<Object>>,
    /// The last item's key, if another selected object follows it.
    more_after: Option<Arc<str>>,
}

/// Returns up to `limit` selected objects, or all of them if `limit` is 0.
fn read_page(
    selection: &SelectionPredicate,
    snapshot: &CollectionSnapshot,
    after: Option<&str>,
    limit: u64,
) -> Result<ListPage, Status> {
    let resource = &selection.resource;
    let mut page = ListPage::default();
    // A selector on one name needs only a lookup instead of a scan.
    if let Some(name) = selection.single_key(resource) {
        if let Some(entry) = snapshot.entries.get(&*name) {
            let object = object_for_selection(resource, entry)?;
            if selection.may_match(&object) {
                page.items.push(convert::served_object(resource, &object)?);
            }
        }
        return Ok(page);
    }
    let mut last_key = None;
    for entry in snapshot.range(&selection.prefix, after) {
        if selection.rules_out(entry) {
            continue;
        }
        let object = object_for_selection(resource, entry)?;
        if !selection.may_match(&object) {
            continue;
        }
        if limit > 0 && page.items.len() as u64 == limit {
            page.more_after = last_key.map(Arc::clone);
            break;
        }
        last_key = Some(&entry.key.name);
        page.items.push(convert::served_object(resource, &object)?);
    }
    Ok(page)
}

/// Returns the object that selectors are evaluated on: the stored object or, for a custom resource, the
/// object in the requested version. Objects that need a conversion webhook are converted later, in one batch.
pub(crate) fn object_for_selection(
    resource: &ResourceHandle,
    entry: &store_mvcc::StoredEntry,
) -> Result<Arc<Object>, Status> {
    match resource.custom().filter(|custom| !custom.may_need_webhook()) {
        Some(custom) => {
            let served = custom.serve(entry)?;
            crate::budget::check_enlarged_copy(entry.value.len(), served.body().len())?;
            Ok(served)
        }
        None => object_from_entry(entry),
    }
}

/// The namespace and selectors of a list or watch.
#[derive(Clone)]
pub(crate) struct SelectionPredicate {
    /// `<namespace>/`, or empty for everything.
    pub(crate) prefix: String,
    labels: LabelSelector,
    fields: FieldSelector,
    /// The Bloom filter bits that the label selector requires in an entry's `mark`. See `rules_out`.
    required_label_bits: u64,
    resource: ResourceHandle,
}

impl SelectionPredicate {
    pub(crate) fn new(
        resource: &ResourceHandle,
        namespace: Option<&str>,
        labels: &LabelSelector,
        fields: &FieldSelector,
    ) -> Result<SelectionPredicate, Status> {
        let strategy = resource.strategy();
        for (path, _, _) in &fields.terms {
            let is_supported = path == "metadata.name"
                || (resource.namespaced && path == "metadata.namespace")
                || strategy.is_selectable(path);
            if !is_supported {
                let has_selectable_fields = resource.is_custom() || !strategy.selectable_fields().is_empty();
                return Err(Status::bad_request(if has_selectable_fields {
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
        let required_label_bits = label_bloom::required_bits(labels);
        Ok(SelectionPredicate {
            prefix,
            labels: labels.clone(),
            fields: fields.clone(),
            required_label_bits,
            resource: resource.clone(),
        })
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// The one key that can match, if the selectors name it.
    fn single_key(&self, resource: &ResourceHandle) -> Option<String> {
        let name = self.fields.single_name()?;
        if !resource.namespaced {
            return Some(key_name(resource, "", name));
        }
        let namespace = self.prefix.strip_suffix('/')?;
        Some(key_name(resource, namespace, name))
    }

    /// Returns true if the entry's label mark excludes it, without parsing the object. An entry that was
    /// never parsed has no mark and is not excluded.
    pub(crate) fn rules_out(&self, entry: &store_mvcc::StoredEntry) -> bool {
        label_bloom::rules_out(entry.mark.get(), self.required_label_bits)
    }

    /// Like `matches`, but checks only the labels of an object that still needs webhook conversion.
    pub(crate) fn may_match(&self, object: &Object) -> bool {
        let needs_conversion = self.resource.custom().is_some_and(|custom| custom.needs_webhook(object));
        if needs_conversion { self.labels.matches(&object.header.labels) } else { self.matches(object) }
    }

    pub(crate) fn in_scope(&self, key: &str) -> bool {
        key.starts_with(&self.prefix)
    }

    pub(crate) fn matches(&self, object: &Object) -> bool {
        self.labels.matches(&object.header.labels)
            && (self.fields.is_everything()
                || self.fields.matches(|path| match path {
                    "metadata.name" => object.header.name.to_string(),
                    "metadata.namespace" => object.header.namespace.as_deref().unwrap_or_default().to_owned(),
                    other => self.resource.strategy().field_value(object, other),
                }))
    }
}

/// Parses a `resourceVersion`. Returns `None` if it is empty.
pub(crate) fn parse_revision(text: &str) -> Result<Option<u64>, FieldError> {
    if text.is_empty() {
        return Ok(None);
    }
    let detail = match text.parse() {
        _ if !text.bytes().all(|byte| byte.is_ascii_digit()) => "invalid syntax",
        Ok(revision) => return Ok(Some(revision)),
        Err(_) => "value out of range",
    };
    let detail = format!("strconv.ParseUint: parsing {text:?}: {detail}");
    Err(FieldPath::new("resourceVersion").invalid(text, detail))
}

fn check_list_options(options: &ListOptions) -> Result<(), Status> {
    let field = FieldPath::new("resourceVersionMatch");
    let mut errors = Vec::new();
    let version_match = &*options.resource_version_match;
    if !version_match.is_empty() {
        if options.resource_version.is_empty() {
            errors.push(
                field.forbidden("resourceVersionMatch is forbidden unless resourceVersion is provided"),
            );
        }
        if !options.continue_token.is_empty() {
            errors.push(field.forbidden("resourceVersionMatch is forbidden when continue is provided"));
        }
        if !["Exact", "NotOlderThan"].contains(&version_match) {
            errors.push(field.not_supported(version_match, &["Exact", "NotOlderThan", ""]));
        }
        if version_match == "Exact" && options.resource_version == "0" {
            errors.push(
                field.forbidden("resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\""),
            );
        }
    }
    if options.send_initial_events.is_some() {
        errors.push(FieldPath::new("sendInitialEvents").forbidden("sendInitialEvents is forbidden for list"));
    }
    if errors.is_empty() { Ok(()) } else { Err(invalid_options(&errors)) }
}

pub(crate) fn invalid_options(errors: &[FieldError]) -> Status {
    Status::invalid("meta.k8s.io", "ListOptions", "", errors)
}
