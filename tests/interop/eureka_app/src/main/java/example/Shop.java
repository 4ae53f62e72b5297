package example;

import com.netflix.appinfo.HealthCheckHandler;
import com.netflix.appinfo.InstanceInfo.InstanceStatus;
import java.util.List;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalancerInterceptor;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** A Eureka client that shows its copy of the registry, calls other services by name, and reports the health it is given. */
@SpringBootApplication
public class Shop {
    static volatile InstanceStatus health = InstanceStatus.UP;

    public static void main(String[] arguments) {
        SpringApplication.run(Shop.class, arguments);
    }

    @Bean
    HealthCheckHandler healthCheckHandler() {
        return current -> health;
    }

    @RestController
    static class Endpoints {
        private final DiscoveryClient discovery;
        private final RestClient services;

        @Value("${server.port}")
        private String port;

        Endpoints(DiscoveryClient discovery, LoadBalancerInterceptor loadBalancer) {
            this.discovery = discovery;
            this.services = RestClient.builder().requestInterceptor(loadBalancer).build();
        }

        @GetMapping("/port")
        String port() {
            return port;
        }

        @GetMapping("/call/{name}")
        String call(@PathVariable("name") String name) {
            return services.get().uri("http://" + name + "/port").retrieve().body(String.class);
        }

        @GetMapping("/instances/{name}")
        List<String> instances(@PathVariable("name") String name) {
            return discovery.getInstances(name).stream().map(one -> one.getUri().toString()).sorted().toList();
        }

        @GetMapping("/health/{status}")
        String setHealth(@PathVariable("status") String status) {
            health = InstanceStatus.valueOf(status);
            return status;
        }
    }
}
