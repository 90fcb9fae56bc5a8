//! Fuzzes the OpenAPI v2 document of an aggregated API server: parsing and conversion to v3.

use api_schema::AggregatedSpec;

pub(super) const SEEDS: &[&str] = &[concat!(
    r##"{"swagger":"2.0","info":{"title":"a","version":"1"},"paths":{"/apis/a.b/v1/cs":{"get":{"operationId":"o","consumes":["*/*"],"produces":["application/json"],"schemes":["https"],"tags":["t"],"parameters":[{"name":"q","in":"query","type":"string","uniqueItems":true},{"$ref":"#/parameters/p"}],"responses":{"200":{"description":"OK","schema":{"$ref":"#/definitions/C"}},"default":{"description":"no"}}},"##,
    r##""post":{"parameters":[{"name":"body","in":"body","required":true,"schema":{"$ref":"#/definitions/C"}}],"responses":{"201":{"schema":{"type":"array","items":{"type":"string"}}}}},"parameters":[{"name":"n","in":"path","type":"integer","required":true}]}},"##,
    r##""definitions":{"C":{"type":"object","required":["a"],"properties":{"a":{"$ref":"#/definitions/D"},"b":{"type":"string","format":"int-or-string"}},"additionalProperties":{"type":"string"},"x-kubernetes-group-version-kind":[{"group":"a.b","version":"v1","kind":"C"}]},"D":{"type":"object","description":"d"}},"parameters":{"p":{"name":"p","in":"query","type":"boolean"}},"securityDefinitions":{"T":{"type":"apiKey","in":"header","name":"authorization"}},"security":[{"T":[]}]}"##,
)];

pub(super) fn run(data: &[u8]) {
    let Ok(document) = serde_json::from_slice(data) else { return };
    let spec = AggregatedSpec::read(document, "/apis/a.b/v1");
    if let Some(converted) = spec.v3() {
        let _: serde_json::Value = serde_json::from_slice(&converted.json()).expect("it is JSON");
    }
}
