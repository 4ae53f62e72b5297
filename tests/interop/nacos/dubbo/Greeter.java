package greeter;

import com.alibaba.fastjson2.JSON;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Arrays;
import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;

/** A Dubbo provider if it gets a port after the registry's address, and otherwise a consumer that calls it for each line of input. */
public class Greeter {
    public interface GreetingService {
        String greet();
    }

    public static void main(String[] arguments) throws Exception {
        boolean provides = arguments.length > 1;
        ApplicationConfig application = new ApplicationConfig(provides ? "greeter-app" : "greeter-caller");
        application.setQosEnable(false);
        DubboBootstrap dubbo = DubboBootstrap.getInstance().application(application).registry(new RegistryConfig(arguments[0]));
        ReferenceConfig<GreetingService> reference = new ReferenceConfig<>();
        if (provides) {
            ServiceConfig<GreetingService> service = new ServiceConfig<>();
            service.setInterface(GreetingService.class);
            service.setVersion("1.0");
            service.setRef(() -> "hello from " + arguments[1]);
            dubbo.protocol(new ProtocolConfig("dubbo", Integer.parseInt(arguments[1]))).service(service);
        } else {
            reference.setInterface(GreetingService.class);
            reference.setVersion("1.0");
            reference.setCheck(false);
            reference.setTimeout(10000);
            dubbo.reference(reference);
        }
        dubbo.start();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        while (input.readLine() != null) {
            String result;
            try {
                result = provides ? "ready" : reference.get().greet();
            } catch (RuntimeException error) {
                result = "error " + error;
            }
            System.out.println("> " + JSON.toJSONString(Arrays.asList("result", result)));
        }
        System.exit(0);
    }
}
