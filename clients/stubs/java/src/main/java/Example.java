import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.CacheServiceGrpc.CacheServiceBlockingStub;
import cacheservice.v1.ErrorKind;
import cacheservice.v1.GetOrLeaseRequest;
import cacheservice.v1.GetOutcome;
import cacheservice.v1.ReleaseLeaseRequest;
import cacheservice.v1.SetRequest;
import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.io.IOException;
import java.net.SocketException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.net.http.HttpTimeoutException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.sql.SQLTimeoutException;
import java.sql.SQLTransientConnectionException;
import java.util.Map;
import java.util.NoSuchElementException;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** {@code Example HOST:PORT SERVICE_CONFIG} reads a value twice, and loads it once. clients/java is a library that does more. */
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
    var token = found.getLeaseToken();
    if (token.isEmpty()) return found.getOutcome() == GetOutcome.GET_OUTCOME_ABSENT ? null : found.getValue();
    ByteString value;
    try {
      value = load.call();
    } catch (Exception error) {
      var release = ReleaseLeaseRequest.newBuilder().setKey(key).setLeaseToken(token);
      var kind = kindOf(error);
      // Unless it is an answer, the error may only mean that the caller has gone.
      var hasFailed = kind == ErrorKind.ERROR_KIND_ANSWER || !Context.current().isCancelled();
      if (hasFailed) release.setError(error.getClass().getName()).setErrorKind(kind);
      var released = endLease(() -> cache.withDeadlineAfter(5, TimeUnit.SECONDS).releaseLease(release.build()));
      if (!hasFailed || released == null || !released.hasFallback()) throw error;
      var old = released.getFallback();
      return old.getOutcome() == GetOutcome.GET_OUTCOME_ABSENT ? null : old.getValue();
    }
    var set = SetRequest.newBuilder().setKey(key).setLeaseToken(token).setTtlSeconds(300).setAbsent(value == null);
    if (value != null) set.setValue(value);
    endLease(() -> cache.withDeadlineAfter(5, TimeUnit.SECONDS).set(set.build()));
    return value;
  }

  /** Others wait for the lease, so this makes the call even if the caller has gone. Returns null if it fails. */
  static <T> T endLease(Callable<T> call) throws Exception {
    var wasInterrupted = Thread.interrupted();
    try {
      return Context.current().fork().call(call);
    } catch (StatusRuntimeException error) {
      System.err.println("cache: " + error.getMessage());
      return null;
    } finally {
      if (wasInterrupted) Thread.currentThread().interrupt();
    }
  }

  /** Add the errors of your own HTTP client and framework. The outermost one that is known decides. */
  static ErrorKind kindOf(Throwable error) {
    for (int depth = 0; error != null && depth < 10; depth++, error = error.getCause()) {
      if (error instanceof StatusRuntimeException || error instanceof StatusException) return kindOfStatus(error);
      var state = error instanceof SQLException sql ? String.valueOf(sql.getSQLState()) : "";
      if (error instanceof NoSuchElementException || state.startsWith("02")) return ErrorKind.ERROR_KIND_ANSWER;
      if (error instanceof TimeoutException || error instanceof SocketTimeoutException
          || error instanceof HttpTimeoutException || error instanceof SocketException
          || error instanceof UnknownHostException || error instanceof SQLTimeoutException
          || error instanceof SQLTransientConnectionException || state.matches("(08|53|57)...")) {
        return ErrorKind.ERROR_KIND_OUTAGE;
      }
    }
    return ErrorKind.ERROR_KIND_OTHER;
  }

  static ErrorKind kindOfStatus(Throwable error) {
    return switch (Status.fromThrowable(error).getCode()) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED -> ErrorKind.ERROR_KIND_OUTAGE;
      case ABORTED -> // An outage if the cache has refused a nested load, unless it names another kind.
          String.valueOf(StatusProto.fromThrowable(error).getDetailsList()).contains("cacheservice")
                  && !String.valueOf(StatusProto.fromThrowable(error).getDetailsList()).contains("error_kind")
              ? ErrorKind.ERROR_KIND_OUTAGE : ErrorKind.ERROR_KIND_OTHER;
      case UNKNOWN, INTERNAL, CANCELLED, DATA_LOSS -> ErrorKind.ERROR_KIND_OTHER;
      default -> ErrorKind.ERROR_KIND_ANSWER;
    };
  }

  static ByteString query() {
    System.out.println("querying the database");
    return ByteString.copyFromUtf8("Ada");
  }

  public static void main(String[] args) throws Exception {
    var channel = connect(args[0], Path.of(args[1]));
    var cache = CacheServiceGrpc.newBlockingStub(channel);
    for (int i = 0; i < 2; i++) System.out.println(cached(cache, "user:1", Example::query).toStringUtf8());
    channel.shutdown();
  }
}
