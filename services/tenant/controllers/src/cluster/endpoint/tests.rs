use super::*;
use crate::scene::Scene;

#[test]
fn only_what_is_missing_is_made() {
    let mut scene =
        Scene::new(ApiService::new(Ipv4Addr::new(10, 96, 0, 1), (Ipv4Addr::new(192, 0, 2, 1), 6443)));
    scene.put(res::NAMESPACES, NAMESPACE, json!({}));
    scene.refuse("create", res::SLICES);
    assert!(scene.round(res::NAMESPACES, NAMESPACE).ends_with("failed 403"));
    assert_eq!(scene.round_unseen(res::NAMESPACES, NAMESPACE), "create endpointslices kubernetes");
    assert_eq!(scene.round_unseen(res::NAMESPACES, NAMESPACE), "");
}
