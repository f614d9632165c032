// Test application on nacos-client 1.x (HTTP), 2.x and 3.x (gRPC). See ../README.md for its interface.

import com.alibaba.nacos.api.NacosFactory;
import com.alibaba.nacos.api.config.ConfigService;
import com.alibaba.nacos.api.config.listener.AbstractListener;
import com.alibaba.nacos.api.naming.NamingService;
import com.alibaba.nacos.api.naming.listener.NamingEvent;
import com.alibaba.nacos.api.naming.pojo.Instance;
import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import java.io.PrintStream;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Scanner;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;

public class App {
    static final String GROUP = "DEFAULT_GROUP";
    static final Gson JSON = new GsonBuilder().disableHtmlEscaping().create();
    static final PrintStream OUT = System.out;
    static boolean listed;

    static String env(String name) {
        return System.getenv().getOrDefault(name, "");
    }

    static void emit(Map<String, ?> event) {
        OUT.println(JSON.toJson(event));
    }

    static void check(boolean ok, String message) {
        if (!ok) {
            throw new IllegalStateException(message);
        }
    }

    // Some versions make no callback for an empty initial list. An initial list never replaces a callback's list.
    static synchronized void onInstances(List<Instance> instances, boolean initial) {
        if (!(initial && listed)) {
            var usable = instances.stream().filter(i -> i.isHealthy() && i.isEnabled());
            emit(Map.of("event", "instances", "instances", usable.map(Instance::toInetAddr).sorted().toList()));
        }
        listed = true;
    }

    // Looks up new services while another client registers them. Returns those whose list stays empty.
    static List<String> race(NamingService reader, NamingService writer, int count) throws Exception {
        var wrong = new ArrayList<String>();
        long registrationNanos = 0;
        for (int number = 0; number < count; number++) {
            String service = "race" + number;
            var registration = new FutureTask<>(() -> {
                long started = System.nanoTime();
                writer.registerInstance(service, "10.0.0.9", 80);
                return System.nanoTime() - started;
            });
            new Thread(registration).start();
            // Spreads the lookups over the duration of a registration.
            LockSupport.parkNanos(registrationNanos * (number % 10) / 10);
            reader.getAllInstances(service);
            registrationNanos = registration.get();
            wrong.add(service);
        }
        long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(10);
        while (!wrong.isEmpty() && System.nanoTime() < deadline) {
            Thread.sleep(100);
            for (String service : List.copyOf(wrong)) {
                if (!reader.getAllInstances(service).isEmpty()) {
                    wrong.remove(service);
                }
            }
        }
        return wrong;
    }

    static void run() throws Exception {
        var options = new Properties();
        options.put("serverAddr", env("NACOS_SERVERS"));
        options.put("namespace", env("NACOS_NAMESPACE"));
        if (!env("NACOS_PASSWORD").isEmpty()) {
            options.put("username", "app");
            options.put("password", env("NACOS_PASSWORD"));
        }
        NamingService naming = NacosFactory.createNamingService(options);
        ConfigService config = NacosFactory.createConfigService(options);

        var instance = new Instance();
        instance.setIp(env("APP_IP"));
        instance.setPort(Integer.parseInt(env("APP_PORT")));
        instance.addMetadata("app.client", "java");
        naming.registerInstance(env("APP_SERVICE"), GROUP, instance);
        naming.subscribe(env("APP_PEER"), GROUP, event -> onInstances(((NamingEvent) event).getInstances(), false));
        onInstances(naming.getAllInstances(env("APP_PEER"), GROUP), true);

        var listener = new AbstractListener() {
            @Override
            public void receiveConfigInfo(String content) {
                emit(Map.of("event", "config", "content", content == null ? "" : content));
            }
        };
        String content = config.getConfig(env("APP_DATA_ID"), GROUP, 3000);
        check(content != null, "getConfig returned null");
        listener.receiveConfigInfo(content);
        config.addListener(env("APP_DATA_ID"), GROUP, listener);
        emit(Map.of("event", "ready"));

        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split(" ", 2);
            try {
                switch (words[0]) {
                    case "publish" ->
                        check(config.publishConfig(env("APP_DATA_ID"), GROUP, words[1]), "publish returned false");
                    case "deregister" -> naming.deregisterInstance(env("APP_SERVICE"), GROUP, instance);
                    case "services" -> {
                        List<String> names = naming.getServicesOfServer(1, 1000, GROUP).getData();
                        emit(Map.of("event", "services", "services", names.stream().sorted().toList()));
                    }
                    case "race" -> {
                        var writer = NacosFactory.createNamingService(options);
                        emit(Map.of("event", "race", "wrong", race(naming, writer, Integer.parseInt(words[1]))));
                    }
                    default -> check(false, "unknown command: " + words[0]);
                }
            } catch (Exception error) {
                emit(Map.of("event", "error", "message", error.toString()));
            }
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
