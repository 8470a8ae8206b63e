package cacheservice;

import static cacheservice.v1.ErrorKind.*;

import cacheservice.v1.ErrorKind;
import java.io.IOException;
import java.util.List;
import java.util.Set;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** Decides the kind of a loader's error, by "Which error decides" in docs/guides/caching-functions.md. */
record ErrorKinds(List<ErrorClassifier> classifiers) {
  private static final int MAX_DEPTH = 16;
  // By name, because some of these libraries may be absent.
  private static final Set<String> OUTAGES = Set.of(
      "cacheservice.CacheServiceException$DeadlineExceeded",
      "io.netty.handler.timeout.TimeoutException",
      "io.r2dbc.spi.R2dbcNonTransientResourceException",
      "io.r2dbc.spi.R2dbcTransientException",
      "java.io.EOFException",
      "java.net.SocketException",
      "java.net.SocketTimeoutException",
      "java.net.UnknownHostException",
      "java.net.http.HttpTimeoutException",
      "java.sql.SQLNonTransientConnectionException",
      "java.sql.SQLRecoverableException",
      "java.sql.SQLTransientException",
      "java.util.concurrent.TimeoutException",
      "org.apache.hc.core5.http.ConnectionClosedException",
      "org.apache.hc.core5.http.NoHttpResponseException",
      "org.apache.hc.core5.http.TruncatedChunkException",
      "org.apache.http.ConnectionClosedException",
      "org.apache.http.NoHttpResponseException",
      "org.apache.http.TruncatedChunkException",
      "reactor.netty.http.client.PrematureCloseException");
  /** Only their texts identify the responses that are cut off in the JDK's two HTTP clients and in OkHttp. */
  private static final Pattern CUT_OFF = Pattern.compile(
      "Premature EOF|fixed content-length: |chunked transfer encoding, state: |HTTP/1.1 header parser received no bytes"
          + "|Connection reset|Received RST_STREAM|unexpected end of stream");

  ErrorKind of(Throwable error) {
    try {
      return find(error);
    } catch (RuntimeException failure) {
      Log.warn("classifier", "a classifier of errors has failed: " + failure);
      return ERROR_KIND_ANSWER; // So that no old value replaces what may be a denial.
    }
  }

  private ErrorKind find(Throwable error) {
    ErrorKind outermost = null;
    boolean hasOtherState = false;
    for (int depth = 0; error != null && depth < MAX_DEPTH; depth++, error = error.getCause()) {
      var stated = ask(error, false);
      if (stated != null) return stated;
      var own = ask(error, true);
      if (own == null) own = ErrorClassifier.standard(error);
      if (outermost == null) outermost = own;
      var coded = SqlStates.kindOf(error);
      if (coded == ERROR_KIND_OUTAGE || coded == ERROR_KIND_ANSWER) return coded;
      hasOtherState |= coded != null;
      if (own == ERROR_KIND_ANSWER) break;
    }
    return hasOtherState || outermost == null ? ERROR_KIND_OTHER : outermost;
  }

  private ErrorKind ask(Throwable error, boolean frameworks) {
    for (var classifier : classifiers) {
      var kind = classifier.isOfFramework() == frameworks ? classifier.classify(error) : null;
      if (kind != null && kind != ERROR_KIND_UNSPECIFIED && kind != UNRECOGNIZED) return kind; // A node must be told a kind.
    }
    return null;
  }

  static boolean isOutage(Throwable error) {
    return classesOf(error).anyMatch(type -> OUTAGES.contains(type.getName()))
        || error instanceof IOException && CUT_OFF.matcher(String.valueOf(error.getMessage())).lookingAt();
  }

  static Stream<Class<?>> classesOf(Throwable error) {
    return Stream.iterate(error.getClass(), type -> type != null, Class::getSuperclass);
  }
}
