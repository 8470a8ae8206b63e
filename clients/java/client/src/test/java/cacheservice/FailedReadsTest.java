package cacheservice;

import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheServiceException.Unavailable;
import cacheservice.v1.*;
import io.grpc.*;
import io.grpc.MethodDescriptor;
import io.grpc.stub.ClientCalls;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicBoolean;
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
    try (var client = CacheClient.builder(node.inputReader().readLine()).build()) {
      var nodes = client.stored.nodes;
      var isOpen = new AtomicBoolean();
      var options = CallOptions.DEFAULT.withDeadlineAfter(50, SECONDS).withExecutor(Runnable::run)
          .withOption(Exchange.PERMISSION, new Exchange.Permission(0, isOpen::set));
      while (!isOpen.get()) ClientCalls.futureUnaryCall(nodes.router.newCall(ExchangeForm.GET_VALUE, options), READ).get();
      assertEquals(0, new ProcessBuilder("sh", "-c", "kill -STOP " + node.pid()).start().waitFor());
      var read = nodes.call(ExchangeForm.GET_VALUE, Nodes.Kind.WAITING, 3_600 * SECOND, READ);
      node.destroyForcibly();
      assertEquals(Unavailable.class, assertThrows(CompletionException.class, read::join).getCause().getClass());
    } finally {
      node.destroyForcibly();
    }
  }
}
