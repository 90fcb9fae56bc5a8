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
use store_mvcc::{CollectionSnapshot, ReadError, Revision, StoreEvent, WatchFilter};
use tenant_request_budget::{LARGE_OBJECT_BYTES, Pacer, reserve, reserve_to_decode};

use crate::context::{GetOptions, ListOptions, ObjectList, RequestContext};
use crate::error::read_status;
use crate::registry::{Registry, key_name, object_from_entry};
use crate::resource::ResourceHandle;
use crate::{convert, index};
use token::ContinueToken;

/// How long a read waits for a revision that this replica has not applied yet; upstream's watch cache
/// waits as long.
const FRESHNESS_WAIT: Duration = Duration::from_secs(3);

/// Number of objects that a [`ListScan`] reads per batch. It is large enough that the seek before each batch
/// is negligible.
const SCAN_BATCH_SIZE: usize = 256;

/// Number of entries that a scan skips by their label mark before it looks at the clock.
const SKIPS_PER_CLOCK_CHECK: usize = 1024;

impl Registry {
    /// Returns one object in the API version of `gvr`. The read is linearizable unless `options` sets a
    /// `resourceVersion`.
    ///
    /// # Errors
    /// `NotFound` (404) if the resource or object does not exist. `Timeout` (504) if this replica does not
    /// reach the requested revision within three seconds.
    pub async fn get(
        &self,
        ctx: &RequestContext,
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
            None => self.catch_up(ctx).await?,
            Some(0) => {}
            Some(min_revision) => self.wait_for_revision(min_revision).await?,
        }
        let entry = self
            .entry(&resource, namespace.unwrap_or_default(), name)
            .ok_or_else(|| Status::not_found(&resource.gvr, name))?;
        if resource.is_custom() || convert::changes_body(&resource) {
            reserve_to_decode(&entry.value.body).await;
        }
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
        remaining.append_to(&mut list).await?;
        Ok(list)
    }

    /// Like [`Registry::list`], for callers that stream the response. Returns the list with its first items
    /// and a scan of the remaining items, all from the same revision.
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
        let mut remaining_before = None;
        let mut begun_ms = self.now().as_millisecond();
        let mut requested = None;
        let snapshot = if options.continue_token.is_empty() {
            requested = parse_revision(&options.resource_version)
                .map_err(|error| Status::bad_request(format!("invalid resource version: {error}")))?;
            self.snapshot_for(ctx, resource, options, requested).await?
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
                (begun_ms, remaining_before) = (token.begun_ms, token.remaining);
            }
            snapshot
        };
        if requested.is_some_and(|revision| revision > 0) || !options.continue_token.is_empty() {
            self.check_access_start(ctx, &resource.collection, namespace, snapshot.revision.0)?;
        }

        // Upstream's watch cache does not paginate, so clients that request "0" expect the whole list.
        let limit = if requested == Some(0) { 0 } else { options.limit };
        let needing_conversion =
            resource.custom().filter(|custom| custom.may_need_webhook() && !ctx.is_internal());
        let revision = snapshot.revision.0;
        let snapshot = self.narrow_to_node(snapshot, selection.node_filter).await;
        let mut cursor = ScanCursor::new(selection, snapshot, after.map(Arc::from));
        if limit == 0 && needing_conversion.is_none() {
            let mut rest = ListScan(Some(cursor));
            let items = rest.next_batch().await.transpose()?.unwrap_or_default();
            return Ok((ObjectList { revision, items, ..ObjectList::default() }, rest));
        }
        let mut list = ObjectList { revision, ..ObjectList::default() };
        let max_items = if limit == 0 { usize::MAX } else { limit as usize };
        let more_after = cursor.read_page(&mut list.items, max_items).await?;
        let ScanCursor { selection, snapshot, .. } = cursor;
        if let Some(last_key) = more_after {
            let start = last_key.strip_prefix(&*selection.prefix).unwrap_or_default();
            let known = remaining_before.and_then(|count| count.checked_sub(list.items.len() as u64));
            let count = || snapshot.range(&selection.prefix, Some(&last_key)).count() as u64;
            list.remaining = selection.is_everything().then(|| known.unwrap_or_else(count));
            list.continue_token =
                Some(ContinueToken::new(revision, start, begun_ms, list.remaining).encode());
        }
        if let Some(custom) = needing_conversion {
            // Field selectors can only be evaluated on the converted objects.
            self.serve_all(custom, &mut list.items).await?;
            list.items.retain(|item| selection.matches(item));
        }
        Ok((list, ListScan::default()))
    }

    async fn snapshot_for(
        &self,
        ctx: &RequestContext,
        resource: &ResourceHandle,
        options: &ListOptions,
        requested: Option<u64>,
    ) -> Result<CollectionSnapshot, Status> {
        let space = self.group.space();
        match requested {
            None => {
                self.catch_up(ctx).await?;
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

/// The remaining items of a list, which are read in batches. The default value is empty.
#[derive(Default)]
pub struct ListScan(Option<ScanCursor>);

impl ListScan {
    /// Returns the next items, or `None` at the end. A batch takes little time, and so may be empty. Returns 500 if
    /// an object cannot be read.
    pub async fn next_batch(&mut self) -> Option<Result<Vec<Arc<Object>>, Status>> {
        let mut cursor = self.0.take()?;
        let mut items = Vec::new();
        let stop = cursor.advance(&mut items, SCAN_BATCH_SIZE).await;
        self.0 = stop.as_ref().is_ok_and(|stop| *stop != ScanStop::End).then_some(cursor);
        Some(stop.map(|_| items))
    }

    /// Appends all remaining items to `list`. Returns 500 if an object cannot be read.
    pub async fn append_to(self, list: &mut ObjectList) -> Result<(), Status> {
        if let Some(mut cursor) = self.0 {
            cursor.read_page(&mut list.items, usize::MAX).await?;
        }
        Ok(())
    }
}

/// A position in the selected objects of a snapshot.
pub(crate) struct ScanCursor {
    selection: SelectionPredicate,
    snapshot: CollectionSnapshot,
    /// The key of the last entry that was examined.
    after: Option<Arc<str>>,
    /// The key of the last object that was returned.
    last_selected: Option<Arc<str>>,
    last_stop: Option<ScanStop>,
}

/// The reason why a part of a scan ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanStop {
    End,
    /// The result is full, and another selected object follows.
    Limit,
    TimeSlice,
    /// The next object is large and must be parsed.
    LargeObject,
}

impl ScanCursor {
    pub(crate) fn new(
        selection: SelectionPredicate,
        snapshot: CollectionSnapshot,
        after: Option<Arc<str>>,
    ) -> ScanCursor {
        ScanCursor { selection, snapshot, after, last_selected: None, last_stop: None }
    }

    /// Fills `items` up to `max_items`. Returns the last item's key if another selected object follows it.
    pub(crate) async fn read_page(
        &mut self,
        items: &mut Vec<Arc<Object>>,
        max_items: usize,
    ) -> Result<Option<Arc<str>>, Status> {
        let copies_objects = convert::changes_body(&self.selection.resource);
        let mut bytes = 0;
        loop {
            let previous_length = items.len();
            let stop = self.advance(items, max_items).await?;
            for item in &items[previous_length..] {
                // A few references, here and in the caller's own lists.
                bytes += 64 + if copies_objects { size_of::<Object>() + item.body().len() } else { 0 };
            }
            reserve(bytes).await;
            match stop {
                ScanStop::End => return Ok(None),
                ScanStop::Limit => return Ok(self.last_selected.clone()),
                ScanStop::TimeSlice | ScanStop::LargeObject => {}
            }
        }
    }

    /// Runs the next part of the scan, and yields between parts.
    async fn advance(&mut self, items: &mut Vec<Arc<Object>>, max_items: usize) -> Result<ScanStop, Status> {
        let stop = match self.last_stop {
            None => self.scan(items, max_items, false),
            // A cluster offloads one job at a time, which also bounds the memory for parsing.
            Some(ScanStop::LargeObject) => base_fair_cpu::offload(|| self.scan(items, max_items, true)).await,
            Some(_) => {
                tokio::task::yield_now().await;
                self.scan(items, max_items, false)
            }
        }?;
        self.last_stop = Some(stop);
        Ok(stop)
    }

    fn scan(
        &mut self,
        items: &mut Vec<Arc<Object>>,
        max_items: usize,
        is_offloaded: bool,
    ) -> Result<ScanStop, Status> {
        let selection = &self.selection;
        let after = self.after.clone();
        let resource = &selection.resource;
        let avoids_large_objects = !is_offloaded && selection.parses_objects();

        // A selector on one name needs only a lookup instead of a scan.
        let single_key = selection.single_key(resource);
        let single = single_key.as_deref().and_then(|name| self.snapshot.entries.get(name));
        let range = single_key.is_none().then(|| self.snapshot.range(&selection.prefix, after.as_deref()));

        let pacer = Pacer::start();
        let mut stop = ScanStop::End;
        let mut examined = None;
        let mut selected = None;
        for (index, entry) in single.into_iter().chain(range.into_iter().flatten()).enumerate() {
            let is_skipped = selection.rules_out(entry);
            if index > 0 && (!is_skipped || index.is_multiple_of(SKIPS_PER_CLOCK_CHECK)) && pacer.is_due() {
                stop = ScanStop::TimeSlice;
                break;
            }

            if !is_skipped {
                if avoids_large_objects && entry.value.body.len() >= LARGE_OBJECT_BYTES {
                    stop = ScanStop::LargeObject;
                    break;
                }
                let parsed =
                    (!selection.is_on_other_node(entry)).then(|| object_for_selection(resource, entry));
                if let Some(object) = parsed.transpose()?.filter(|object| selection.may_match(object)) {
                    if items.len() >= max_items {
                        stop = ScanStop::Limit;
                        break;
                    }
                    items.push(convert::served_object(resource, &object)?);
                    selected = Some(&entry.key.name);
                }
            }
            examined = Some(&entry.key.name);
        }

        self.after = examined.cloned().or(self.after.take());
        self.last_selected = selected.cloned().or(self.last_selected.take());
        Ok(stop)
    }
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
    /// Set if the selector requires pods to be on one node.
    pub(crate) node_filter: Option<WatchFilter>,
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
            node_filter: index::node_filter(resource, fields),
            resource: resource.clone(),
        })
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Returns true if selecting or serving an object may parse more than its metadata.
    pub(crate) fn parses_objects(&self) -> bool {
        self.resource.is_custom()
            || convert::changes_body(&self.resource)
            || self.fields.terms.iter().any(|(path, _, _)| !path.starts_with("metadata."))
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

    /// Returns true if the entry's label mark or the cached hash of its node excludes it, without reading the
    /// object. An entry that was never read has neither and is not excluded.
    pub(crate) fn rules_out(&self, entry: &store_mvcc::StoredEntry) -> bool {
        label_bloom::rules_out(entry.mark.get(), self.required_label_bits)
            || self.node_filter.zip(entry.field_hash.get()).is_some_and(|(filter, hash)| filter.hash != hash)
    }

    /// Returns true if the selector requires another node. It caches the hash that `rules_out` uses.
    fn is_on_other_node(&self, entry: &store_mvcc::StoredEntry) -> bool {
        self.node_filter.is_some_and(|filter| (filter.index.hash)(entry) != filter.hash)
    }

    /// Returns the narrowest filter that all selected objects pass.
    pub(crate) fn watch_filter(&self) -> Option<WatchFilter> {
        self.node_filter.or_else(|| index::key_filter(&self.fields, self.prefix.strip_suffix('/')))
    }

    /// Like `matches`, but checks only the labels of an object that still needs webhook conversion.
    pub(crate) fn may_match(&self, object: &Object) -> bool {
        let needs_conversion = self.resource.custom().is_some_and(|custom| custom.needs_webhook(object));
        if needs_conversion { self.labels.matches(&object.header.labels) } else { self.matches(object) }
    }

    /// Returns false if the event concerns another namespace or another node.
    pub(crate) fn in_scope(&self, event: &StoreEvent) -> bool {
        let may_be_on_node = |filter: WatchFilter| {
            let mut entries = event.previous.iter().chain([&event.entry]);
            // Reading a large object is left to the caller, which offloads it.
            entries.any(|entry| entry.value.body.len() >= LARGE_OBJECT_BYTES) || filter.matches(event)
        };
        event.entry.key.name.starts_with(&self.prefix) && self.node_filter.is_none_or(may_be_on_node)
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
