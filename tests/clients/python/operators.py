"""Tests lightkube and kopf against a Roadstead cluster. Both ignore a kubeconfig's `tls-server-name`.

Run as `operators.py POD` with KUBECONFIG set. lightkube writes a custom object, and a kopf operator handles it.
"""

import asyncio
import faulthandler
import os
import sys
import threading

import kopf
from lightkube import Client, codecs
from lightkube.generic_resource import create_namespaced_resource
from lightkube.resources.apiextensions_v1 import CustomResourceDefinition
from lightkube.resources.core_v1 import Namespace

GROUP, NAMESPACE = "operators.example.com", "operators"
Gadget = create_namespaced_resource(GROUP, "v1", "Gadget", "gadgets")

MANIFESTS = f"""
apiVersion: v1
kind: Namespace
metadata: {{name: {NAMESPACE}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {{name: gadgets.{GROUP}}}
spec:
  group: {GROUP}
  scope: Namespaced
  names: {{kind: Gadget, plural: gadgets}}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {{status: {{}}}}
    schema:
      openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}
"""

deleted = threading.Event()


@kopf.on.create(GROUP, "v1", "gadgets")
@kopf.on.update(GROUP, "v1", "gadgets")
def reconcile(spec, **_):
    return {"size": spec["size"]}


@kopf.on.delete(GROUP, "v1", "gadgets")
def finalize(**_):
    deleted.set()


def wait_for(client, condition):
    """Watches the gadgets until `condition` accepts an event."""
    next(None for event in client.watch(Gadget, namespace=NAMESPACE) if condition(*event))


def main():
    client = Client(field_manager="lightkube")
    for manifest in codecs.load_all_yaml(MANIFESTS):
        client.apply(manifest)
    client.wait(CustomResourceDefinition, f"gadgets.{GROUP}", for_conditions=["Established"])
    threading.Thread(target=lambda: asyncio.run(kopf.operator(namespaces=[NAMESPACE])), daemon=True).start()
    for size in (1, 2):
        client.apply(Gadget(metadata={"name": "one", "namespace": NAMESPACE}, spec={"size": size}))
        wait_for(client, lambda _, gadget, size=size: gadget.get("status", {}).get("reconcile") == {"size": size})
        print(f"ok: size {size} is reconciled", flush=True)
    client.delete(Gadget, "one", namespace=NAMESPACE)
    deleted.wait()
    print("ok: the finalizer ran", flush=True)
    log = list(client.log(sys.argv[1], namespace="default", tail_lines=1))
    assert log == ["ready\n"], log
    print("ok: logs", flush=True)
    client.delete(CustomResourceDefinition, f"gadgets.{GROUP}")
    client.delete(Namespace, NAMESPACE)
    print("done", flush=True)
    # The operator is still running.
    os._exit(0)


# A step that hangs prints the stack of every thread and fails.
faulthandler.dump_traceback_later(120, exit=True)
main()
