package orders;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Arrays;
import com.fasterxml.jackson.databind.ObjectMapper;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** A Spring Cloud Alibaba application. It runs the commands "services" and "call" from standard input. */
@SpringBootApplication
@RestController
public class Orders {
    private final Environment environment;

    Orders(Environment environment) {
        this.environment = environment;
    }

    @Bean
    @LoadBalanced
    static RestTemplate rest() {
        return new RestTemplate();
    }

    @GetMapping("/")
    String greeting() {
        return environment.getProperty("greeting", "none");
    }

    public static void main(String[] arguments) throws Exception {
        ConfigurableApplicationContext context = SpringApplication.run(Orders.class, arguments);
        ObjectMapper json = new ObjectMapper();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = json.readValue(line, String[].class);
            Object result;
            try {
                result = words[0].equals("services")
                        ? context.getBean(DiscoveryClient.class).getServices()
                        : context.getBean(RestTemplate.class).getForObject("http://" + words[1] + "/", String.class);
            } catch (RuntimeException error) {
                result = "error " + error;
            }
            System.out.println("> " + json.writeValueAsString(Arrays.asList("result", result)));
        }
        context.close();
    }
}
