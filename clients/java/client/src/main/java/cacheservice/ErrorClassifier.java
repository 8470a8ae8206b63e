package cacheservice;

import static cacheservice.v1.ErrorKind.*;

import cacheservice.v1.ErrorKind;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.StatusRuntimeException;
import java.util.NoSuchElementException;

/**
 * Says what a loader's error means, and so whether an old value may replace it. The client asks about the error and
 * then about its causes. See "Which error decides" in docs/guides/caching-functions.md.
 */
@FunctionalInterface
public interface ErrorClassifier {
  /** Returns null if this error, without its causes, is unknown. */
  ErrorKind classify(Throwable error);

  /** Whether it knows a framework's errors, which an SQL state among their causes outranks, and not the application's. */
  default boolean isOfFramework() { return false; }

  /** Knows the errors of the JDK, JDBC, R2DBC, common HTTP clients, gRPC and this library. */
  static ErrorKind standard(Throwable error) {
    if (error instanceof StatusRuntimeException || error instanceof StatusException) return ofStatus(Status.fromThrowable(error));
    if (error instanceof CacheServiceException.LoadFailed failed) {
      return failed.metadata().containsKey("error_kind") ? ERROR_KIND_OTHER : ERROR_KIND_OUTAGE;
    }
    if (error instanceof NoSuchElementException || error instanceof SecurityException) return ERROR_KIND_ANSWER;
    var coded = SqlStates.kindOf(error);
    if (coded != null) return coded;
    return ErrorKinds.isOutage(error) ? ERROR_KIND_OUTAGE : null;
  }

  /** For classifiers of an HTTP client's errors. */
  static ErrorKind ofHttpStatus(int status) {
    if (status == 408 || status == 429 || status >= 500) return ERROR_KIND_OUTAGE;
    return status >= 400 ? ERROR_KIND_ANSWER : ERROR_KIND_OTHER;
  }

  private static ErrorKind ofStatus(Status status) {
    return switch (status.getCode()) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED -> ERROR_KIND_OUTAGE;
      case OK, UNKNOWN, INTERNAL, CANCELLED, ABORTED, DATA_LOSS -> ERROR_KIND_OTHER;
      default -> ERROR_KIND_ANSWER;
    };
  }
}
