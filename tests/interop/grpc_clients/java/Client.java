import io.grpc.*;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.ServerCalls;
import io.grpc.xds.*;
import java.io.*;
import java.util.*;
import java.util.concurrent.TimeUnit;

/** A grpc-java client for test_grpc_clients.py, which describes the protocol on stdin and stdout. */
public class Client {
    /** Sends and receives messages as they are. */
    static class Text implements MethodDescriptor.Marshaller<String> {
        public InputStream stream(String value) {
            return new ByteArrayInputStream(value.getBytes());
        }

        public String parse(InputStream stream) {
            try {
                return new String(stream.readAllBytes());
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }

    static String call(Channel channel, String name, Metadata headers) {
        var method = MethodDescriptor.newBuilder(new Text(), new Text())
                .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName(name.substring(1)).build();
        var options = CallOptions.DEFAULT.withDeadlineAfter(10, TimeUnit.SECONDS);
        var intercepted = ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(headers));
        try {
            // Unlike blockingUnaryCall, this turns a call that hangs beyond its deadline into status UNKNOWN.
            return ClientCalls.futureUnaryCall(intercepted.newCall(method, options), "").get(12, TimeUnit.SECONDS);
        } catch (Exception error) {
            System.err.println(error);
            return String.valueOf(Status.fromThrowable(error).getCode().value());
        }
    }

    /** Responds to /a.B/Put with the port, using xDS credentials. gRPC listens on all addresses. */
    static void serve(String port) throws Exception {
        var method = MethodDescriptor.newBuilder(new Text(), new Text())
                .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("a.B/Put").build();
        var service = ServerServiceDefinition.builder("a.B").addMethod(method, ServerCalls.asyncUnaryCall((request, response) -> {
            response.onNext(port);
            response.onCompleted();
        })).build();
        XdsServerBuilder.forPort(Integer.parseInt(port), XdsServerCredentials.create(InsecureServerCredentials.create()))
                .addService(service).build().start().awaitTermination();
    }

    public static void main(String[] arguments) throws Exception {
        if (arguments.length > 1) {
            serve(arguments[1]);
        }
        var plain = InsecureChannelCredentials.create();
        var credentials = arguments.length > 0 ? XdsChannelCredentials.create(plain) : plain;
        var channels = new HashMap<String, Channel>();
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var words = lines.nextLine().split(" ");
            var channel = channels.computeIfAbsent(
                    words[0], target -> Grpc.newChannelBuilder(target, credentials).build());
            var headers = new Metadata();
            for (int i = 3; i < words.length; i += 2) {
                headers.put(Metadata.Key.of(words[i], Metadata.ASCII_STRING_MARSHALLER), words[i + 1]);
            }
            var results = new StringJoiner(" ");
            for (int i = Integer.parseInt(words[2]); i > 0; i--) {
                results.add(call(channel, words[1], headers));
            }
            System.out.println(results);
        }
        System.exit(0);
    }
}
