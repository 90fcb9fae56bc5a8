//! The type and description of each query and path parameter.

/// Returns `(type, in, description)` for a parameter, or `None` if no operation uses that name.
pub(crate) fn describe(name: &str) -> Option<(&'static str, &'static str, &'static str)> {
    Some(match name {
        "name" => ("string", "path", "Name of the object."),
        "namespace" => ("string", "path", "Namespace of the object."),
        "path-segment" => ("string", "path", "Path to request on the proxy target."),
        "allowWatchBookmarks" => (
            "boolean",
            "query",
            "If true, the watch may include BOOKMARK events, which report only the current resource version.",
        ),
        "command" => (
            "string",
            "query",
            "The command to run and its arguments, one per parameter. It is not run in a shell.",
        ),
        "container" => {
            ("string", "query", "Name of the container. Optional if the pod has only one container.")
        }
        "continue" => (
            "string",
            "query",
            "Continue token from the previous page of a list. All other parameters must be the same as \
             in that request. If the token has expired, the server responds with 410 and a new token to \
             continue from.",
        ),
        "dryRun" => {
            ("string", "query", "If `All`, the request passes through every stage but nothing is stored.")
        }
        "fieldManager" => (
            "string",
            "query",
            "Name of the actor that makes this change, at most 128 printable characters. Required for \
             apply patches.",
        ),
        "fieldSelector" => (
            "string",
            "query",
            "Returns only objects whose fields match this selector. The supported fields depend on the kind.",
        ),
        "fieldValidation" => (
            "string",
            "query",
            "How to handle unknown and duplicate fields. Ignore drops them, Warn (the default) also \
             returns a warning header, and Strict rejects the request.",
        ),
        "follow" => ("boolean", "query", "If true, keeps streaming new log output."),
        "force" => (
            "boolean",
            "query",
            "If true, takes ownership of conflicting fields from other managers. Only for apply patches.",
        ),
        "gracePeriodSeconds" => (
            "integer",
            "query",
            "Seconds that the object has to terminate before it is deleted. 0 deletes it immediately. \
             The default depends on the kind.",
        ),
        "ignoreStoreReadErrorWithClusterBreakingPotential" => (
            "boolean",
            "query",
            "If true, deletes an object that can no longer be read from storage, without waiting for its \
             finalizers.",
        ),
        "insecureSkipTLSVerifyBackend" => (
            "boolean",
            "query",
            "If true, does not verify the serving certificate of the kubelet that provides the log.",
        ),
        "labelSelector" => ("string", "query", "Returns only objects whose labels match this selector."),
        "limit" => (
            "integer",
            "query",
            "Maximum number of objects to return. Use the `continue` token in the response to get the \
             next page from the same snapshot.",
        ),
        "limitBytes" => ("integer", "query", "Maximum number of bytes of log output to return."),
        "orphanDependents" => ("boolean", "query", "Deprecated. Use propagationPolicy instead."),
        "path" => ("string", "query", "URL path to request on the proxy target."),
        "ports" => ("integer", "query", "Ports to forward."),
        "pretty" => ("string", "query", "If `true`, the JSON output is pretty-printed."),
        "previous" => {
            ("boolean", "query", "If true, returns the log of the previous instance of the container.")
        }
        "propagationPolicy" => (
            "string",
            "query",
            "How dependent objects are garbage collected: Orphan, Background or Foreground.",
        ),
        "resourceVersion" => (
            "string",
            "query",
            "Constrains the resource version of the response. Unset means the most recent and 0 means \
             any. Another value means at least, or exactly, that version.",
        ),
        "resourceVersionMatch" => {
            ("string", "query", "How resourceVersion is applied to a list: Exact or NotOlderThan.")
        }
        "sendInitialEvents" => (
            "boolean",
            "query",
            "If true, the watch starts with an event for each existing object, followed by a bookmark \
             that marks the end of the initial events.",
        ),
        "sinceSeconds" => {
            ("integer", "query", "Returns only log lines that are newer than this many seconds.")
        }
        "stderr" => ("boolean", "query", "If true, attaches to standard error."),
        "stdin" => ("boolean", "query", "If true, attaches to standard input."),
        "stdout" => ("boolean", "query", "If true, attaches to standard output."),
        "stream" => ("string", "query", "The log stream to return: All, Stdout or Stderr."),
        "tailLines" => ("integer", "query", "Number of lines to return from the end of the log."),
        "timeoutSeconds" => ("integer", "query", "Maximum duration of the list or watch, in seconds."),
        "timestamps" => ("boolean", "query", "If true, prefixes each log line with its timestamp."),
        "tty" => ("boolean", "query", "If true, allocates a terminal."),
        "watch" => ("boolean", "query", "If true, streams changes as watch events."),
        _ => return None,
    })
}

pub(crate) const LIST: &[&str] = &[
    "allowWatchBookmarks",
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
    "watch",
];
pub(crate) const DELETE_COLLECTION: &[&str] = &[
    "continue",
    "dryRun",
    "fieldSelector",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "labelSelector",
    "limit",
    "orphanDependents",
    "propagationPolicy",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
];
pub(crate) const DELETE: &[&str] = &[
    "dryRun",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "orphanDependents",
    "propagationPolicy",
];
pub(crate) const WRITE: &[&str] = &["dryRun", "fieldManager", "fieldValidation"];
pub(crate) const PATCH: &[&str] = &["dryRun", "fieldManager", "fieldValidation", "force"];
pub(crate) const LOG: &[&str] = &[
    "container",
    "follow",
    "insecureSkipTLSVerifyBackend",
    "limitBytes",
    "previous",
    "sinceSeconds",
    "stream",
    "tailLines",
    "timestamps",
];

/// Returns the parameters of a connect subresource, such as `exec`.
pub(crate) fn connect(subresource: &str) -> &'static [&'static str] {
    match subresource {
        "attach" => &["container", "stderr", "stdin", "stdout", "tty"],
        "exec" => &["command", "container", "stderr", "stdin", "stdout", "tty"],
        "portforward" => &["ports"],
        _ => &["path"],
    }
}
