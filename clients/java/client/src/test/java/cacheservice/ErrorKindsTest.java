package cacheservice;

import static cacheservice.v1.ErrorKind.*;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.v1.ErrorKind;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.Proxy;
import java.net.ServerSocket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

class ErrorKindsTest {
  static final ErrorKinds STANDARD = new ErrorKinds(List.of());

  @Test void aResponseThatIsCutOffIsAnOutage() throws Exception {
    var chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\nhalf";
    var http = HttpClient.newBuilder().proxy(HttpClient.Builder.NO_PROXY).build();
    for (var response : List.of("", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf", chunked)) {
      try (var server = serving(response)) {
        var uri = URI.create("http://127.0.0.1:" + server.getLocalPort());
        var error = assertThrows(IOException.class, () -> http.send(HttpRequest.newBuilder(uri).build(), BodyHandlers.ofString()));
        assertEquals(ERROR_KIND_OUTAGE, STANDARD.of(error), error.toString());
        if (!response.equals(chunked)) continue;
        error = assertThrows(IOException.class, () -> uri.toURL().openConnection(Proxy.NO_PROXY).getInputStream().readAllBytes());
        assertEquals(ERROR_KIND_OUTAGE, STANDARD.of(error), error.toString());
      }
    }
    assertEquals(ERROR_KIND_OTHER, STANDARD.of(new IOException("No space left on device")));
  }

  /** MariaDB's driver throws this class for every state that it does not know. */
  @Test void aStateOutranksTheClassOfItsError() {
    assertEquals(ERROR_KIND_ANSWER, STANDARD.of(new SQLTransientConnectionException("", "45000", 1644)));
    assertEquals(ERROR_KIND_OTHER, STANDARD.of(new SQLTransientConnectionException("", "HY000", 1364)));
    assertEquals(ERROR_KIND_OUTAGE, STANDARD.of(new SQLTransientConnectionException("the pool is exhausted")));
  }

  @Test void aStateOutranksTheClassifierOfAFrameworkButNotThatOfTheApplication() {
    record Outages(boolean isOfFramework) implements ErrorClassifier {
      @Override public ErrorKind classify(Throwable error) { return error instanceof IllegalStateException ? ERROR_KIND_OUTAGE : null; }
    }
    var wrapped = new IllegalStateException(new SQLException("", "P0001"));
    assertEquals(ERROR_KIND_ANSWER, new ErrorKinds(List.of(new Outages(true))).of(wrapped));
    assertEquals(ERROR_KIND_OUTAGE, new ErrorKinds(List.of(new Outages(true))).of(new IllegalStateException()));
    assertEquals(ERROR_KIND_OUTAGE, new ErrorKinds(List.of(new Outages(false))).of(wrapped));
  }

  @Test void aClassifierThatNamesNoKindLeavesTheErrorToTheOthers() {
    var kinds = new ErrorKinds(List.of(error -> ERROR_KIND_UNSPECIFIED));
    assertEquals(ERROR_KIND_OTHER, kinds.of(new IllegalStateException()));
    assertEquals(ERROR_KIND_OUTAGE, kinds.of(new SQLException("", "08006")));
  }

  private static ServerSocket serving(String response) throws IOException {
    var server = new ServerSocket(0, 5, InetAddress.getByName("127.0.0.1"));
    CompletableFuture.runAsync(() -> {
      while (!server.isClosed()) {
        try (var socket = server.accept()) {
          new BufferedReader(new InputStreamReader(socket.getInputStream(), UTF_8)).lines().anyMatch(String::isEmpty);
          socket.getOutputStream().write(response.getBytes(UTF_8));
        } catch (IOException closed) {
          return;
        }
      }
    }, task -> new Thread(task).start());
    return server;
  }
}
