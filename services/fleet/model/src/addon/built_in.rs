//! The catalog's built-in entries, and the manifests that are part of the binary.

use super::{AddonCatalogEntry, AddonManifest};

const TRAEFIK: &str = include_str!("traefik-3.7.1.yaml");
const TRAEFIK_URL: &str = "builtin:traefik-3.7.1";
const TRAEFIK_INGRESS_URL: &str = "builtin:traefik-3.7.1-ingress";
const GATEWAY_URL: &str = "builtin:traefik-gateway";

/// Gateway API v1.5.1, against which Traefik 3.7.1 is built.
const GATEWAY_API_DIRECTORY: &str =
    "https://raw.githubusercontent.com/kubernetes-sigs/gateway-api/v1.5.1/config/crd/standard";

/// The resources of the standard channel, each with the SHA-256 digest of its file at that tag.
const GATEWAY_API_DEFINITIONS: [(&str, &str); 8] = [
    ("backendtlspolicies", "9b8818172153d72f9c84032db0be0a4a657277d13f5bbc22226ad9481ff57971"),
    ("gatewayclasses", "234ad4b2757ee1b3596a4187bb98df071c5bbdd9e1806f692f2dbf8387e6bef4"),
    ("gateways", "7416e8300eb4d8c0a71a23445609075bbacbe8bc80104584b019cfe1ebe77c31"),
    ("grpcroutes", "979f4125d44d3df24659ba00d1d04ff8e76c45423193e8aae82dd5810d7827df"),
    ("httproutes", "682203b109baecb18d38073a578f7bc2c17d22fe9b0c27bf030850abe014c370"),
    ("listenersets", "9221468d19fdfbb0026113b1ef64abac64f27607975aff2410361b8b38f0e0bb"),
    ("referencegrants", "a8902c486eed0b7339f5bb8a476ccaba0918eb038048402bdc01cbb69b0fbb51"),
    ("tlsroutes", "818e4827c469a40e2527a2851591e656782c50fea8dd44812c900d219da09345"),
];

/// Returns the text of a manifest that is part of the binary, or `None` if `url` names none.
pub fn built_in_manifest(url: &str) -> Option<String> {
    match url {
        TRAEFIK_URL => Some(TRAEFIK.to_owned()),
        TRAEFIK_INGRESS_URL => {
            Some(TRAEFIK.split_inclusive('\n').filter(|line| !line.contains("kubernetesgateway")).collect())
        }
        GATEWAY_URL => Some(include_str!("traefik-gateway.yaml").to_owned()),
        _ => None,
    }
}

/// Returns the built-in entries. `sha256` returns the digest of a text in hexadecimal.
pub fn built_in_entries(sha256: impl Fn(&str) -> String) -> Vec<AddonCatalogEntry> {
    const VERSION: &str = "3.7.1";
    let embedded = [(VERSION, TRAEFIK_URL), (VERSION, GATEWAY_URL), ("3.7.1-ingress", TRAEFIK_INGRESS_URL)];
    let embedded = embedded.map(|(version, url)| AddonManifest {
        version: version.to_owned(),
        url: url.to_owned(),
        sha256: sha256(&built_in_manifest(url).unwrap_or_default()),
    });
    let definitions = GATEWAY_API_DEFINITIONS.map(|(resource, digest)| AddonManifest {
        version: VERSION.to_owned(),
        url: format!("{GATEWAY_API_DIRECTORY}/gateway.networking.k8s.io_{resource}.yaml"),
        sha256: digest.to_owned(),
    });
    let Ok(name) = "traefik".parse() else { return Vec::new() };
    vec![AddonCatalogEntry {
        name,
        description: "HTTP routing with Ingress and the Gateway API".to_owned(),
        default_version: VERSION.to_owned(),
        manifests: definitions.into_iter().chain(embedded).collect(),
        ca_pem: None,
    }]
}
