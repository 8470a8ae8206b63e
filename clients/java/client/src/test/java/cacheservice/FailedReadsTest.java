package cacheservice;

import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheServiceException.Unavailable;
import cacheservice.v1.*;
import io.grpc.*;
import io.grpc.MethodDescriptor;
import io.grpc.stub.ClientCalls;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.junit.jupiter.api.*;

/** A read that fails is never in doubt, as a write is. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class FailedReadsTest {
  static final GetRequest READ = GetRequest.newBuilder().setKey("test:read").build();

  static <Q, R> Status timedOut(Channel channel, MethodDescriptor<Q, R> method) {
    var request = ((MethodDescriptor.PrototypeMarshaller<Q>) method.getRequestMarshaller()).getMessagePrototype();
    var options = CallOptions.DEFAULT.withDeadlineAfter(-1, SECONDS);
    return assertThrows(StatusRuntimeException.class, () -> ClientCalls.blockingUnaryCall(channel, method, options, request)).getStatus();
  }

  @Test void onlyTheTimeoutOfAWriteHasAnUnknownOutcome() {
    var reads = new TreeSet<String>();
    try (var client = Fixtures.client()) {
      for (var service : List.of(CacheServiceGrpc.getServiceDescriptor(), CollectionServiceGrpc.getServiceDescriptor())) {
        for (var method : service.getMethods()) {
          if (method.getType() != MethodDescriptor.MethodType.UNARY) continue;
          while (client.stored.nodes.router.primaryOf(READ.getKey()) == null) Thread.yield();
          var status = timedOut(client.channel(), method);
          assertEquals(Status.Code.DEADLINE_EXCEEDED, status.getCode());
          if (!status.getDescription().contains("outcome is unknown")) reads.add(method.getBareMethodName());
        }
      }
    }
    assertEquals("[BatchGet, Get, GetOrLease, HashGet, ListRange, Scan, SetCombine, SetContains, SetMembers, SortedSetRange, SortedSetScores]", reads.toString());
  }

  @Test void aReadThatIsLostOnTheStreamFailsBeforeItsAttemptExpires() throws Exception {
    var node = Fixtures.startNode();
    try (var client = CacheClient.builder(node.inputReader().readLine()).timeout(Duration.ofSeconds(30)).build()) {
      var nodes = client.stored.nodes;
      client.get(READ.getKey(), ValueCodec.bytes());
      // The node's thread goes on serving until the main thread has taken the signal.
      var stop = "kill -STOP $0 && until ps -o stat= -p $0 | grep -q T; do :; done";
      assertEquals(0, new ProcessBuilder("sh", "-c", stop, "" + node.pid()).start().waitFor());
      var read = nodes.call(Operation.value(READ.getKey(), false).as(Call.Kind.WAITING), 3_600 * SECOND, Call.DIRECT);
      node.destroyForcibly();
      assertEquals(Unavailable.class, assertThrows(CompletionException.class, read::join).getCause().getClass());
    } finally {
      node.destroyForcibly();
    }
  }
}
