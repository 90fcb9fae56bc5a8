use super::*;
use crate::test_fixture::ControllerFixture;

#[test]
fn creates_only_missing_objects() {
    let mut fixture = ControllerFixture::new(KubernetesServiceController::new(
        Ipv4Addr::new(10, 96, 0, 1),
        (Ipv4Addr::new(192, 0, 2, 1), 6443),
    ));
    fixture.put(res::NAMESPACES, NAMESPACE, json!({}));
    fixture.reject_next("create", res::SLICES);
    assert!(fixture.reconcile(res::NAMESPACES, NAMESPACE).ends_with("failed 403"));
    assert_eq!(
        fixture.reconcile_without_sync(res::NAMESPACES, NAMESPACE),
        "create endpointslices kubernetes"
    );
    assert_eq!(fixture.reconcile_without_sync(res::NAMESPACES, NAMESPACE), "");
}
