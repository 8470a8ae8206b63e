import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.Empty;
import io.grpc.CallOptions;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.TimeUnit;

/**
 * {@code Client HOST:PORT SERVICE_CONFIG} reads lines of "METHOD SECONDS REQUEST", and prints "STATUS RESPONSE" for
 * each. Messages are hexadecimal.
 *
 * <p>Nothing is generated, to keep the build short: an Empty keeps the fields of any message.
 */
public class Client {
  static ManagedChannel connect(String hostAndPort, Path serviceConfig) throws IOException {
    var config = new Gson().fromJson(Files.readString(serviceConfig), new TypeToken<Map<String, ?>>() {});
    return Grpc.newChannelBuilder("dns:///" + hostAndPort, InsecureChannelCredentials.create())
        .defaultServiceConfig(config)
        .disableServiceConfigLookUp()
        .keepAliveTime(10, TimeUnit.SECONDS)
        .keepAliveTimeout(5, TimeUnit.SECONDS)
        .maxInboundMessageSize(32 << 20)
        .build();
  }

  public static void main(String[] args) throws IOException {
    var channel = connect(args[0], Path.of(args[1]));
    var marshaller = ProtoUtils.marshaller(Empty.getDefaultInstance());
    for (var input = new Scanner(System.in); input.hasNext(); ) {
      var method =
          MethodDescriptor.newBuilder(marshaller, marshaller)
              .setType(MethodDescriptor.MethodType.UNARY)
              .setFullMethodName(input.next())
              .build();
      var options = CallOptions.DEFAULT.withDeadlineAfter(input.nextInt(), TimeUnit.SECONDS);
      var request = Empty.parseFrom(HexFormat.of().parseHex(input.nextLine().strip()));
      try {
        var response = ClientCalls.blockingUnaryCall(channel, method, options, request);
        System.out.println("OK " + HexFormat.of().formatHex(response.toByteArray()));
      } catch (StatusRuntimeException error) {
        System.out.println(error.getStatus().getCode());
      }
    }
    channel.shutdownNow();
  }
}
