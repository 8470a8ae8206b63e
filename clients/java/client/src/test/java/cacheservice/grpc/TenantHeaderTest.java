package cacheservice.grpc;

import static cacheservice.grpc.ResponseCacheInterceptorTest.respond;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheClient;
import cacheservice.Fixtures;
import cacheservice.Tenants;
import conformance.Answer;
import conformance.Ask;
import conformance.CatalogGrpc;
import io.grpc.*;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.StreamObserver;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;
import org.junit.jupiter.api.*;

/** Each response is the number of handlers that have run so far. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TenantHeaderTest extends CatalogGrpc.CatalogImplBase {
  final CacheClient cache = Fixtures.client();
  final AtomicReference<String> source = new AtomicReference<>();
  ResponseCacheInterceptor caching;
  final AtomicInteger runs = new AtomicInteger();
  final Ask ask = Ask.newBuilder().setId(UUID.randomUUID().toString()).build();
  Server server;
  ManagedChannel channel;

  @Override public void get(Ask request, StreamObserver<Answer> response) {
    source.set("globex");
    respond(response, "" + runs.incrementAndGet());
  }

  @Override public void search(Ask request, StreamObserver<Answer> response) { get(request, response); }
  @Override public void update(Ask request, StreamObserver<Answer> response) { get(request, response); }

  @BeforeEach void start() throws Exception { serve(ResponseCacheInterceptor.builder(cache, Ask.getDescriptor().getFile()).tenantHeader("x-tenant")); }

  void serve(ResponseCacheInterceptor.Builder builder) throws Exception {
    caching = builder.build();
    server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0)).addService(this).intercept(caching).build().start();
    channel = Grpc.newChannelBuilder("127.0.0.1:" + server.getPort(), InsecureChannelCredentials.create()).build();
  }

  void stopServer() {
    channel.shutdownNow();
    server.shutdownNow();
    caching.close();
  }

  @AfterEach void stop() {
    stopServer();
    cache.close();
  }

  CatalogGrpc.CatalogBlockingStub stub(String... tenants) {
    var headers = new Metadata();
    headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "ada");
    for (var tenant : tenants) headers.put(Metadata.Key.of("x-tenant", Metadata.ASCII_STRING_MARSHALLER), tenant);
    return CatalogGrpc.newBlockingStub(channel).withInterceptors(MetadataUtils.newAttachHeadersInterceptor(headers));
  }

  List<String> read(String... tenants) { return List.of(stub(tenants).get(ask).getText(), stub(tenants).search(ask).getText()); }

  @Test void aCallReadsAndInvalidatesOnlyItsTenantsKeysAndTags() {
    assertEquals(List.of("1", "2"), read("acme"));
    assertEquals(List.of("3", "4"), read("globex"));
    assertEquals(List.of("1", "2"), read("acme"));
    stub("acme").update(ask);
    assertEquals(List.of("3", "4"), read("globex"));
    assertEquals(List.of("6", "7"), read("acme"));
  }

  @Test void withoutExactlyOneTenantNothingIsCachedOrChanged() {
    read("acme");
    for (var tenants : new String[][] {{}, {""}, {"acme", "globex"}, {"acme", "acme"}, {"x".repeat(129)}}) {
      int before = runs.get();
      read(tenants);
      read(tenants);
      assertEquals(Status.Code.FAILED_PRECONDITION, assertThrows(StatusRuntimeException.class, () -> stub(tenants).update(ask)).getStatus().getCode());
      assertEquals(before + 4, runs.get());
    }
    assertEquals(List.of("1", "2"), read("acme"));
  }

  @Test void aHandlerThatChangesTheTenantStoresAndInvalidatesForItsCaller() throws Exception {
    stopServer();
    serve(ResponseCacheInterceptor.builder(cache.withTenants(Tenants.of(source::get)), Ask.getDescriptor().getFile()));
    assertEquals(List.of("1", "2", "1"), Stream.of("acme", "globex", "acme").map(this::getAs).toList());
    source.set("acme");
    stub().update(ask);
    assertEquals(List.of("2", "4"), Stream.of("globex", "acme").map(this::getAs).toList());
  }

  String getAs(String tenant) {
    source.set(tenant);
    return stub().get(ask).getText();
  }

  @Test void theHeaderMustBeText() {
    for (var name : List.of("", "x tenant", "tenant-bin")) {
      assertThrows(IllegalArgumentException.class, () -> ResponseCacheInterceptor.builder(cache).tenantHeader(name));
    }
  }
}
