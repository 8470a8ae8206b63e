import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.CacheServiceGrpc.CacheServiceBlockingStub;
import cacheservice.v1.GetOrLeaseRequest;
import cacheservice.v1.GetOutcome;
import cacheservice.v1.ReleaseLeaseRequest;
import cacheservice.v1.SetRequest;
import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.StatusRuntimeException;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;

/** {@code Example HOST:PORT SERVICE_CONFIG} reads a value twice, and loads it once. */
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

  /** {@code load} returns null if the row does not exist. */
  static ByteString cached(CacheServiceBlockingStub cache, String key, Callable<ByteString> load) throws Exception {
    var request = GetOrLeaseRequest.newBuilder().setKey(key).build();
    var found = cache.withDeadlineAfter(15, TimeUnit.SECONDS).getOrLease(request);
    var value = found.getOutcome() == GetOutcome.GET_OUTCOME_ABSENT ? null : found.getValue();
    var token = found.getLeaseToken();
    if (token.isEmpty()) return value;
    try {
      value = load.call();
    } catch (Exception error) {
      var release = ReleaseLeaseRequest.newBuilder().setKey(key).setLeaseToken(token).setError(error.getClass().getName());
      quietly(() -> cache.withDeadlineAfter(5, TimeUnit.SECONDS).releaseLease(release.build()));
      if (found.getOutcome() == GetOutcome.GET_OUTCOME_MISS) throw error;
      return value;
    }
    var set = SetRequest.newBuilder().setKey(key).setLeaseToken(token).setTtlSeconds(300).setAbsent(value == null);
    if (value != null) set.setValue(value);
    quietly(() -> cache.withDeadlineAfter(5, TimeUnit.SECONDS).set(set.build()));
    return value;
  }

  static void quietly(Runnable call) {
    try {
      call.run();
    } catch (StatusRuntimeException error) {
      System.err.println("cache: " + error.getMessage());
    }
  }

  static ByteString query() {
    System.out.println("querying the database");
    return ByteString.copyFromUtf8("Ada");
  }

  public static void main(String[] args) throws Exception {
    var channel = connect(args[0], Path.of(args[1]));
    // The router is optional: stubs also work on the channel itself.
    var router = new Router(channel, target -> Grpc.newChannelBuilder(target, InsecureChannelCredentials.create()));
    var cache = CacheServiceGrpc.newBlockingStub(router);
    for (int i = 0; i < 2; i++) System.out.println(cached(cache, "user:1", Example::query).toStringUtf8());
    router.close();
    channel.shutdown();
  }
}
