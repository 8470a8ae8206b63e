package cacheservice.grpc;

import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheClient;
import cacheservice.EntryOptions;
import cacheservice.Fixtures;
import cacheservice.NearCache;
import cacheservice.Removals;
import cacheservice.ValueCodec;
import cacheservice.v1.CachePolicy;
import cacheservice.v1.InvalidationPolicy;
import com.google.gson.Gson;
import com.google.gson.JsonObject;
import com.google.protobuf.DescriptorProtos.FileDescriptorProto;
import com.google.protobuf.Descriptors.FileDescriptor;
import com.google.protobuf.DynamicMessage;
import com.google.protobuf.Message;
import com.google.protobuf.util.JsonFormat;
import conformance.Answer;
import conformance.Ask;
import conformance.CatalogGrpc;
import conformance.Named;
import io.grpc.*;
import io.grpc.stub.ServerCallStreamObserver;
import io.grpc.stub.StreamObserver;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import java.util.*;
import java.util.concurrent.*;
import org.junit.jupiter.api.*;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ResponseCacheInterceptorTest {
  CacheClient cache = Fixtures.client();

  @AfterEach void close() { cache.close(); }

  ResponseCacheInterceptor start(JsonObject vector) throws Exception {
    var builder = ResponseCacheInterceptor.builder(cache, Named.getDescriptor().getFile());
    for (var each : Fixtures.objects(vector, "policies")) {
      var name = "conformance.Keys." + each.get("method").getAsString();
      Message.Builder policy = each.has("cache") ? CachePolicy.newBuilder() : InvalidationPolicy.newBuilder();
      JsonFormat.parser().merge(each.get(each.has("cache") ? "cache" : "invalidate").toString(), policy);
      if (each.has("cache")) builder.cache(name, (CachePolicy) policy.build());
      else builder.invalidate(name, (InvalidationPolicy) policy.build());
    }
    return builder.build();
  }

  static List<String> texts(JsonObject parent, String name) { return List.of(new Gson().fromJson(parent.get(name), String[].class)); }

  @ParameterizedTest @ValueSource(booleans = {false, true}) void stories(boolean isDynamic) throws Exception {
    var wrong = new ArrayList<String>();
    for (var story : Fixtures.vectors("responses.json", "stories")) {
      try (var interceptor = start(story)) {
        var policy = interceptor.methods.get("conformance.Keys/" + Fixtures.objects(story, "policies").get(0).get("method").getAsString());
        var type = policy.method.getInputType();
        for (var call : Fixtures.objects(story, "calls")) {
          var bytes = HexFormat.of().parseHex(call.get("request").getAsString());
          var request = isDynamic ? DynamicMessage.parseFrom(type, bytes)
              : (Message) Class.forName(type.getFullName()).getMethod("parseFrom", byte[].class).invoke(null, bytes);
          var headers = new Metadata();
          for (var header : new Gson().fromJson(call.get("headers"), String[][].class)) {
            headers.put(Metadata.Key.of(header[0], Metadata.ASCII_STRING_MARSHALLER), header[1]);
          }
          var keys = policy.cache == null ? policy.keysRemovedBy(request) : Optional.of(policy.keyOf(request, headers)).filter(key -> key.bypass() == null).map(MethodPolicy.Key::text).stream().toList();
          if (!keys.equals(texts(call, "keys")) || !policy.tagsOf(request).equals(texts(call, "tags"))) {
            wrong.add(story.get("policies") + ": " + keys + policy.tagsOf(request) + " for " + call + "\n");
          }
        }
      }
    }
    assertEquals(List.of(), wrong);
  }

  @Test void refusedPolicies() throws Exception {
    for (var each : Fixtures.vectors("responses.json", "refused")) {
      var message = assertThrows(IllegalArgumentException.class, () -> start(each), each.toString()).getMessage();
      texts(each, "mentions").forEach(text -> assertTrue(message.contains(text), message));
    }
  }

  @Test void shapes() throws Exception {
    for (var each : Fixtures.vectors("responses.json", "shapes")) {
      var source = FileDescriptorProto.parseFrom(HexFormat.of().parseHex(each.get("file").getAsString()));
      // Code that is generated from an edition needs protobuf 4, which came with this class.
      if (source.getSyntax().equals("editions") && FileDescriptor.class.getResource("RuntimeVersion.class") == null) continue;
      var file = FileDescriptor.buildFrom(source, new FileDescriptor[0]);
      var mark = HexFormat.of().formatHex(Shape.mark(file.findMessageTypeByName("Product")));
      assertEquals(each.get("mark").getAsString(), mark, each.get("change").getAsString());
    }
  }

  @Test void closingMakesTheRepeatThatIsDue() {
    var key = "product:" + UUID.randomUUID();
    cache.set(key, "old", EntryOptions.of(ValueCodec.text()));
    try (var caching = ResponseCacheInterceptor.builder(cache, Ask.getDescriptor().getFile()).build()) {
      caching.invalidations.removeLater(List.of(new Removals.Name(Removals.Kind.KEY, key)));
    }
    assertNull(cache.get(key, ValueCodec.text()));
  }

  interface Calls {
    void make(CatalogGrpc.CatalogFutureStub stub, Ask request) throws Exception;
  }

  void serve(BindableService service, ServerInterceptor earlier, Calls calls) throws Exception {
    try (var caching = ResponseCacheInterceptor.builder(cache, Ask.getDescriptor().getFile()).build()) {
      var server = io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder.forAddress(new java.net.InetSocketAddress("127.0.0.1", 0))
          .addService(ServerInterceptors.interceptForward(service, earlier, caching)).build().start();
      var channel = Grpc.newChannelBuilder("127.0.0.1:" + server.getPort(), InsecureChannelCredentials.create()).build();
      try {
        calls.make(CatalogGrpc.newFutureStub(channel), Ask.newBuilder().setId(UUID.randomUUID().toString()).build());
      } finally {
        channel.shutdownNow();
        server.shutdownNow();
      }
    }
  }

  static void respond(StreamObserver<Answer> response, String text) {
    response.onNext(Answer.newBuilder().setText(text).build());
    response.onCompleted();
  }

  static ServerInterceptor afterCancellation(Runnable task) {
    return new ServerInterceptor() {
      @Override public <Q, R> ServerCall.Listener<Q> interceptCall(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        return new ForwardingServerCallListener.SimpleForwardingServerCallListener<>(next.startCall(call, headers)) {
          @Override public void onCancel() {
            super.onCancel();
            Context.current().addListener(context -> task.run(), Runnable::run);
          }
        };
      }
    };
  }

  @Test void theNearCacheServesResponsesUntilTheServiceChangesThem() throws Exception {
    cache.close();
    cache = Fixtures.builder().nearCache(NearCache.of("product:")).build();
    var rows = new ConcurrentLinkedQueue<>(List.of("Teapot", "Kettle"));
    var service = new CatalogGrpc.CatalogImplBase() {
      @Override public void get(Ask request, StreamObserver<Answer> response) { respond(response, rows.remove()); }
      @Override public void update(Ask request, StreamObserver<Answer> response) { respond(response, ""); }
    };
    serve(service, afterCancellation(() -> {}), (stub, request) -> {
      assertEquals("Teapot", Fixtures.untilLocal(cache, () -> stub.get(request).get().getText()));
      stub.update(request).get();
      assertEquals("Kettle", stub.get(request).get().getText());
    });
  }

  @Test void aHandlerLearnsThatItsCallIsReady() throws Exception {
    var service = new CatalogGrpc.CatalogImplBase() {
      @Override public void get(Ask request, StreamObserver<Answer> response) {
        ((ServerCallStreamObserver<Answer>) response).setOnReadyHandler(() -> respond(response, "Teapot"));
      }
    };
    serve(service, afterCancellation(() -> {}), (stub, request) -> assertEquals("Teapot", stub.get(request).get().getText()));
  }

  @Test void handlersThatOutlastTheirCallersKeepTheirLeaseAndFillTheCache() throws Exception {
    var handlers = new LinkedBlockingQueue<ServerCallStreamObserver<Answer>>();
    var service = new CatalogGrpc.CatalogImplBase() {
      @Override public void get(Ask request, StreamObserver<Answer> response) { handlers.add((ServerCallStreamObserver<Answer>) response); }
    };
    var cancelled = new Semaphore(0);
    serve(service, afterCancellation(cancelled::release), (stub, request) -> {
      for (var text : List.of("perhaps incomplete", "complete")) {
        var call = stub.withDeadlineAfter(9, TimeUnit.SECONDS).get(request);
        var handler = handlers.take();
        call.cancel(true);
        cancelled.acquire();
        assertEquals(!text.equals("complete"), handler.isCancelled());
        respond(handler, text);
      }
      assertEquals("complete", stub.get(request).get().getText());
    });
  }

  /** docs/guides/grpc-services.md quotes this. */
  @Test void anAsynchronousHandlerThatNeverEndsStallsNobody() throws Exception {
    var handlers = new LinkedBlockingQueue<StreamObserver<Answer>>();
    var service = new CatalogGrpc.CatalogImplBase() {
      @Override public void get(Ask request, StreamObserver<Answer> response) { handlers.add(response); }
    };
    var order = new CopyOnWriteArrayList<String>();
    var authentication = new ServerInterceptor() {
      @Override public <Q, R> ServerCall.Listener<Q> interceptCall(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        order.add("authenticated");
        return next.startCall(call, headers);
      }
    };
    var reader = InMemoryMetricReader.create();
    var openTelemetry = OpenTelemetrySdk.builder().setMeterProvider(SdkMeterProvider.builder().registerMetricReader(reader).build()).build();
    var file = Ask.getDescriptor().getFile();
    var serverBuilder = io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder.forAddress(new java.net.InetSocketAddress("127.0.0.1", 0));

    var caching = ResponseCacheInterceptor.builder(cache, file).metrics(openTelemetry).build();
    var server = serverBuilder.addService(ServerInterceptors.interceptForward(service, authentication, caching)).build();

    var channel = Grpc.newChannelBuilder("127.0.0.1:" + server.start().getPort(), InsecureChannelCredentials.create()).build();
    try (caching) {
      var stub = CatalogGrpc.newFutureStub(channel);
      var request = Ask.newBuilder().setId(UUID.randomUUID().toString()).build();
      var first = stub.get(request);
      handlers.take();
      first.cancel(true);
      var second = stub.get(request);
      var handler = handlers.take();
      handler.onNext(Answer.newBuilder().setText("Teapot").build());
      handler.onCompleted();
      assertEquals(second.get(), stub.get(request).get());
      assertEquals(3, order.size());
      var calls = reader.collectAllMetrics().stream().filter(each -> each.getName().equals("cacheservice.grpc.calls")).findFirst().orElseThrow();
      assertEquals(List.of(1L, 1L), calls.getLongSumData().getPoints().stream().map(point -> point.getValue()).toList());
    } finally {
      channel.shutdownNow();
      server.shutdownNow();
    }
  }
}
