// Dubbo provider or consumer that uses Nacos as its registry, configuration center and metadata report.
// See ../README.md for its interface.
package app;

import java.io.OutputStream;
import java.io.PrintStream;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import javassist.ClassPool;
import javassist.CtClass;
import org.apache.dubbo.common.utils.JsonUtils;
import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;

public class App {
    static final PrintStream OUT = System.out;
    static final Map<String, Long> REPLY_TIMES = new ConcurrentSkipListMap<>();
    static List<String> lastReplies;

    static String env(String name) {
        return System.getenv().getOrDefault(name, "");
    }

    static void emit(Map<String, ?> event) {
        OUT.println(JsonUtils.toJson(event));
    }

    // Dubbo replaces any 127.x address when it binds, registers or connects, and has no setting to prevent that.
    static void useLoopback(String ip) throws Exception {
        CtClass net = ClassPool.getDefault().get("org.apache.dubbo.common.utils.NetUtils");
        net.getDeclaredMethod("isInvalidLocalHost").setBody("return $1 == null || !$1.startsWith(\"127.\");");
        net.getDeclaredMethod("getLocalAddress").setBody("return java.net.InetAddress.getByName(\"" + ip + "\");");
        net.toClass(JsonUtils.class);
    }

    static String registryAddress() {
        String address = "nacos://" + env("NACOS_SERVERS").replaceFirst(",", "?backup=");
        String parameters = env("NACOS_NAMESPACE").isEmpty() ? "" : "&namespace=" + env("NACOS_NAMESPACE");
        if (!env("NACOS_PASSWORD").isEmpty()) {
            parameters += "&username=app&password=" + URLEncoder.encode(env("NACOS_PASSWORD"), StandardCharsets.UTF_8);
        }
        return address + (address.contains("?") ? parameters : parameters.replaceFirst("&", "?"));
    }

    static void call(Greeter greeter) {
        try {
            REPLY_TIMES.put(greeter.greet(), System.nanoTime());
        } catch (RuntimeException error) {
            System.err.println(error); // Expected while there is no provider.
        }
        REPLY_TIMES.values().removeIf(time -> System.nanoTime() - time > TimeUnit.SECONDS.toNanos(1));
        var replies = List.copyOf(REPLY_TIMES.keySet());
        if (!replies.equals(lastReplies)) {
            emit(Map.of("event", "instances", "instances", lastReplies = replies));
        }
    }

    static void run() throws Exception {
        useLoopback(env("APP_IP").isEmpty() ? "127.0.0.1" : env("APP_IP"));
        if (!env("APP_MIGRATION").isEmpty()) {
            System.setProperty("dubbo.application.service-discovery.migration", env("APP_MIGRATION"));
        }
        var application = new ApplicationConfig("greeter-" + env("APP_ROLE"));
        application.setQosEnable(false);
        var dubbo = DubboBootstrap.getInstance().application(application);
        dubbo.registry(new RegistryConfig(registryAddress()));

        if (env("APP_ROLE").equals("provider")) {
            var protocol = new ProtocolConfig("dubbo", Integer.parseInt(env("APP_PORT")));
            protocol.setHost(env("APP_IP"));
            var service = new ServiceConfig<Greeter>();
            service.setInterface(Greeter.class);
            service.setRef(new Provider());
            dubbo.protocol(protocol).service(service).start();
            emit(Map.of("event", "ready"));
        } else {
            var reference = new ReferenceConfig<Greeter>();
            reference.setInterface(Greeter.class);
            reference.setCheck(false);
            reference.setRetries(0);
            reference.setLoadbalance("roundrobin"); // Random selection can miss a provider for a whole second.
            dubbo.reference(reference).start();
            Greeter greeter = reference.get();
            emit(Map.of("event", "ready"));
            var timer = Executors.newSingleThreadScheduledExecutor();
            timer.scheduleWithFixedDelay(() -> call(greeter), 0, 100, TimeUnit.MILLISECONDS);
        }
        System.in.transferTo(OutputStream.nullOutputStream());
    }

    public static class Provider implements Greeter {
        @Override
        public String greet() {
            return env("APP_PORT");
        }
    }

    public static void main(String[] arguments) {
        System.setOut(System.err); // Keeps the library's output out of the event stream.
        try {
            run();
        } catch (Throwable error) {
            error.printStackTrace();
            emit(Map.of("event", "error", "message", error.toString()));
            System.exit(1);
        }
        System.exit(0);
    }
}
