// Test application on Spring Cloud Alibaba. See ../README.md for its interface.
// Only publishing uses the Nacos API, because Spring has no equivalent.
package app;

import com.alibaba.cloud.nacos.NacosConfigManager;
import com.alibaba.cloud.nacos.registry.NacosAutoServiceRegistration;
import com.alibaba.cloud.nacos.registry.NacosServiceRegistry;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.PrintStream;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.context.scope.refresh.RefreshScopeRefreshedEvent;
import org.springframework.context.ConfigurableApplicationContext;

@EnableAutoConfiguration
public class App {
    static final ObjectMapper JSON = new ObjectMapper();
    static final PrintStream OUT = System.out;
    static ConfigurableApplicationContext context;
    static Map<String, ?> lastPoll;

    static String env(String name) {
        return System.getenv().getOrDefault(name, "");
    }

    static void emit(Map<String, ?> event) {
        OUT.println(JSON.valueToTree(event));
    }

    static void check(boolean ok, String message) {
        if (!ok) {
            throw new IllegalStateException(message);
        }
    }

    static synchronized void onConfig() {
        emit(Map.of("event", "config", "content", "greeting=" + context.getEnvironment().getProperty("greeting")));
    }

    static Map<String, ?> instances() {
        var instances = context.getBean(DiscoveryClient.class).getInstances(env("APP_PEER"));
        List<String> addresses = instances.stream().map(i -> i.getHost() + ":" + i.getPort()).sorted().toList();
        return Map.of("event", "instances", "instances", addresses);
    }

    static void poll() {
        Map<String, ?> event;
        try {
            event = instances();
        } catch (Exception error) {
            event = Map.of("event", "error", "message", error.toString());
        }
        if (!event.equals(lastPoll)) {
            emit(lastPoll = event);
        }
    }

    static void run() {
        var application = new SpringApplication(App.class);
        application.setDefaultProperties(Map.of(
            "spring.application.name", env("APP_SERVICE"),
            "spring.config.import", "nacos:" + env("APP_DATA_ID"),
            "spring.cloud.nacos.server-addr", env("NACOS_SERVERS"),
            "spring.cloud.nacos.username", env("NACOS_PASSWORD").isEmpty() ? "" : "app",
            "spring.cloud.nacos.password", env("NACOS_PASSWORD"),
            "spring.cloud.nacos.config.namespace", env("NACOS_NAMESPACE"),
            "spring.cloud.nacos.discovery.namespace", env("NACOS_NAMESPACE"),
            "spring.cloud.nacos.discovery.ip", env("APP_IP"),
            "spring.cloud.nacos.discovery.port", env("APP_PORT"),
            "spring.cloud.nacos.discovery.metadata[app.client]", "spring"));
        context = application.run();
        check(context.getEnvironment().containsProperty("greeting"), "the configuration was not imported");

        // Without a web server, no event starts the registration.
        context.getBean(NacosAutoServiceRegistration.class).start();
        emit(lastPoll = instances());
        Executors.newSingleThreadScheduledExecutor().scheduleWithFixedDelay(App::poll, 100, 100, TimeUnit.MILLISECONDS);
        context.addApplicationListener(event -> {
            if (event instanceof RefreshScopeRefreshedEvent) {
                onConfig();
            }
        });
        onConfig();
        emit(Map.of("event", "ready"));

        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split(" ", 2);
            try {
                switch (words[0]) {
                    case "publish" -> {
                        var config = context.getBean(NacosConfigManager.class).getConfigService();
                        boolean published = config.publishConfig(env("APP_DATA_ID"), "DEFAULT_GROUP", words[1]);
                        check(published, "publish returned false");
                    }
                    case "deregister" ->
                        context.getBean(NacosServiceRegistry.class).deregister(context.getBean(Registration.class));
                    case "services" -> {
                        List<String> names = context.getBean(DiscoveryClient.class).getServices();
                        emit(Map.of("event", "services", "services", names.stream().sorted().toList()));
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
