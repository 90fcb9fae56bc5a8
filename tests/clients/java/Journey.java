// Tests common uses of the fabric8 client, which Spark, Flink and Jenkins use, against a Roadstead cluster.
//
// Run as `java -cp 'JARS/*' Journey.java POD` with KUBECONFIG set. It works with versions 6 and 7. POD's first
// container must have a shell, and echo on port 9000.

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import java.io.ByteArrayOutputStream;
import java.net.Socket;
import java.util.Objects;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

public class Journey {
    static final int TIMEOUT_SECONDS = 60;

    static void equal(Object actual, Object expected) {
        if (!Objects.equals(actual, expected)) {
            throw new AssertionError(actual + " instead of " + expected);
        }
    }

    // The informer watches over a WebSocket.
    static void writeAndWatch(KubernetesClient client) throws Exception {
        var name = "fabric8-" + ProcessHandle.current().pid();
        var maps = client.configMaps().inNamespace("default");
        var events = new LinkedBlockingQueue<String>();
        var handler = new ResourceEventHandler<ConfigMap>() {
            public void onAdd(ConfigMap map) {
                events.add("added " + map.getData());
            }

            public void onUpdate(ConfigMap old, ConfigMap map) {
                events.add("updated " + map.getData());
            }

            public void onDelete(ConfigMap map, boolean unknownState) {
                events.add("deleted");
            }
        };
        try (var informer = maps.withName(name).inform(handler)) {
            var map = new ConfigMapBuilder().withNewMetadata().withName(name).endMetadata().addToData("a", "1").build();
            maps.resource(map).create();
            equal(events.poll(TIMEOUT_SECONDS, TimeUnit.SECONDS), "added {a=1}");
            maps.withName(name).edit(stored -> new ConfigMapBuilder(stored).addToData("a", "2").build());
            equal(events.poll(TIMEOUT_SECONDS, TimeUnit.SECONDS), "updated {a=2}");
            maps.resource(new ConfigMapBuilder(map).addToData("a", "3").build()).forceConflicts().serverSideApply();
            equal(events.poll(TIMEOUT_SECONDS, TimeUnit.SECONDS), "updated {a=3}");
            maps.withName(name).delete();
            equal(events.poll(TIMEOUT_SECONDS, TimeUnit.SECONDS), "deleted");
        }
    }

    static void streams(KubernetesClient client, String name) throws Exception {
        var pod = client.pods().inNamespace("default").withName(name);
        var output = new ByteArrayOutputStream();
        try (var exec = pod.redirectingInput().writingOutput(output).exec("sh", "-c", "head -n1; exit 3")) {
            exec.getInput().write("hello\n".getBytes());
            exec.getInput().flush();
            equal(exec.exitCode().get(TIMEOUT_SECONDS, TimeUnit.SECONDS), 3);
            equal(output.toString(), "hello\n");
        }
        equal(pod.tailingLines(1).getLog(), "ready\n");
        try (var forward = pod.portForward(9000, java.net.InetAddress.getLoopbackAddress(), 0);
                var socket = new Socket(forward.getLocalAddress(), forward.getLocalPort())) {
            socket.setSoTimeout(TIMEOUT_SECONDS * 1000);
            socket.getOutputStream().write("ping".getBytes());
            equal(new String(socket.getInputStream().readNBytes(4)), "ping");
        }
    }

    public static void main(String[] args) {
        // The client's threads would keep the process alive, so both outcomes exit explicitly.
        try (var client = new KubernetesClientBuilder().build()) {
            writeAndWatch(client);
            System.out.println("ok: write and watch");
            streams(client, args[0]);
            System.out.println("ok: exec, logs and port-forward");
        } catch (Throwable error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.out.println("done");
        System.exit(0);
    }
}
