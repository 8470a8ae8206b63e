import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.GetRequest;
import cacheservice.v1.SetRequest;
import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** {@code Example HOST:PORT SERVICE_CONFIG} stores a value, reads it and prints it. */
public class Example {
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
    var cache = CacheServiceGrpc.newBlockingStub(channel);
    var set = SetRequest.newBuilder().setKey("user:1").setValue(ByteString.copyFromUtf8("Ada")).build();
    cache.withDeadlineAfter(10, TimeUnit.SECONDS).set(set);
    var get = GetRequest.newBuilder().setKey("user:1").build();
    System.out.println(cache.withDeadlineAfter(10, TimeUnit.SECONDS).get(get).getValue().toStringUtf8());
    channel.shutdown();
  }
}
