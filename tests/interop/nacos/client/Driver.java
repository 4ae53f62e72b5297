import com.alibaba.nacos.api.NacosFactory;
import com.alibaba.nacos.api.config.ConfigService;
import com.alibaba.nacos.api.config.listener.AbstractListener;
import com.alibaba.nacos.api.exception.NacosException;
import com.alibaba.nacos.api.naming.NamingService;
import com.alibaba.nacos.api.naming.listener.NamingEvent;
import com.alibaba.nacos.api.naming.pojo.Instance;
import com.google.gson.Gson;
import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Properties;

/** Runs commands from standard input with nacos-client. tests/interop/nacos/programs.py describes them. */
public class Driver {
    static final Gson GSON = new Gson();
    static final String GROUP = "DEFAULT_GROUP";
    static final Properties PROPERTIES = new Properties();
    static NamingService naming;
    static ConfigService config;

    static void print(String kind, Object value) {
        System.out.println("> " + GSON.toJson(Arrays.asList(kind, value)));
    }

    static Object run(String command, String name, JsonElement value) throws Exception {
        switch (command) {
            case "register":
                naming.registerInstance(name, GSON.fromJson(value, Instance.class));
                return true;
            case "deregister":
                naming.deregisterInstance(name, GSON.fromJson(value, Instance.class));
                return true;
            case "update":
                NacosFactory.createMaintainService(PROPERTIES).updateInstance(name, GSON.fromJson(value, Instance.class));
                return true;
            case "batch": // by reflection, because 2.0.4 has no batches
                NamingService.class.getMethod("batchRegisterInstance", String.class, String.class, List.class)
                        .invoke(naming, name, GROUP, new ArrayList<>(List.of(GSON.fromJson(value, Instance[].class))));
                return true;
            case "instances":
                return naming.getAllInstances(name, false);
            case "services":
                return naming.getServicesOfServer(1, 100).getData();
            case "subscribe":
                naming.subscribe(name, event -> print("service " + name, ((NamingEvent) event).getInstances()));
                return true;
            case "publish":
                return config.publishConfig(name, GROUP, value.getAsString(), "yaml");
            case "get":
                return config.getConfig(name, GROUP, 10000);
            case "remove":
                return config.removeConfig(name, GROUP);
            case "listen":
                config.addListener(name, GROUP, new AbstractListener() {
                    public void receiveConfigInfo(String content) {
                        print("config " + name, content);
                    }
                });
                return true;
            default:
                throw new IllegalArgumentException(command);
        }
    }

    public static void main(String[] arguments) throws Exception {
        PROPERTIES.put("serverAddr", arguments[0]);
        if (!arguments[1].isEmpty()) {
            PROPERTIES.put("namespace", arguments[1]);
        }
        if (!arguments[2].isEmpty()) {
            PROPERTIES.put("username", "nacos");
            PROPERTIES.put("password", arguments[2]);
        }
        naming = NacosFactory.createNamingService(PROPERTIES);
        config = NacosFactory.createConfigService(PROPERTIES);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, "UTF-8"));
        for (String line; (line = input.readLine()) != null; ) {
            JsonArray words = GSON.fromJson(line, JsonArray.class);
            try {
                print("result", run(words.get(0).getAsString(), words.get(1).getAsString(), words.get(2)));
            } catch (NacosException error) {
                print("result", "error " + error.getErrCode());
            }
        }
        System.exit(0);
    }
}
