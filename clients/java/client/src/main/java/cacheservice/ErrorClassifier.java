package cacheservice;

import static cacheservice.v1.ErrorKind.*;

import cacheservice.v1.ErrorKind;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.StatusRuntimeException;
import java.net.SocketException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.net.http.HttpTimeoutException;
import java.sql.SQLException;
import java.sql.SQLNonTransientConnectionException;
import java.sql.SQLRecoverableException;
import java.sql.SQLTimeoutException;
import java.sql.SQLTransientConnectionException;
import java.util.NoSuchElementException;
import java.util.concurrent.TimeoutException;

/**
 * Says what a loader's error means, and so whether an old value may replace it. The client asks about the error and
 * then about its causes, until one is known. See "Kinds of errors" in docs/reference/loading.md.
 */
@FunctionalInterface
public interface ErrorClassifier {
  /** Returns null if this error, without its causes, is unknown. */
  ErrorKind classify(Throwable error);

  /** Knows the errors of the JDK, JDBC, gRPC and this library. */
  static ErrorKind standard(Throwable error) {
    if (error instanceof StatusRuntimeException || error instanceof StatusException) return ofStatus(Status.fromThrowable(error));
    if (error instanceof CacheServiceException.LoadFailed failed) {
      return failed.metadata().containsKey("error_kind") ? ERROR_KIND_OTHER : ERROR_KIND_OUTAGE;
    }
    var state = error instanceof SQLException sql ? String.valueOf(sql.getSQLState()) : "";
    // P0002 is PostgreSQL's "no rows" in a function, and 42501 is "permission denied".
    if (error instanceof NoSuchElementException || error instanceof SecurityException || state.matches("02...|P0002|42501")) return ERROR_KIND_ANSWER;
    boolean isOutage = error instanceof TimeoutException || error instanceof SocketTimeoutException
        || error instanceof HttpTimeoutException || error instanceof SocketException || error instanceof UnknownHostException
        || error instanceof SQLTimeoutException || error instanceof SQLTransientConnectionException
        || error instanceof SQLNonTransientConnectionException || error instanceof SQLRecoverableException
        || error instanceof CacheServiceException.DeadlineExceeded || state.matches("(08|53|57)...");
    return isOutage ? ERROR_KIND_OUTAGE : null;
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
