package cacheservice.grpc;

import cacheservice.CacheClient;
import cacheservice.KeyTemplate;
import cacheservice.v1.CachePolicy;
import conformance.*;
import io.grpc.*;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executors;

/** {@code CatalogServer CACHE ORIGIN} is the server under test of clients/conformance/responses. */
public class CatalogServer {
  public static void main(String[] args) throws Exception {
    var channel = Grpc.newChannelBuilder(args[1], InsecureChannelCredentials.create()).build();
    var service = ServerServiceDefinition.builder(CatalogGrpc.getServiceDescriptor());
    for (var method : CatalogGrpc.getServiceDescriptor().getMethods()) {
      @SuppressWarnings("unchecked") var typed = (MethodDescriptor<Ask, Answer>) method;
      service.addMethod(typed, (ServerCall<Ask, Answer> call, Metadata headers) -> {
        call.request(1);
        return new ServerCall.Listener<Ask>() {
          Ask request;

          @Override public void onMessage(Ask message) { request = message; }
          @Override public void onHalfClose() { (request.getHeeds() ? Context.current() : Context.ROOT).run(() -> handle(channel, request, call)); }
        };
      });
    }
    var client = CacheClient.builder(args[0]).timeout(Duration.ofSeconds(40)).build();
    var stock = CachePolicy.newBuilder().setKey("stock:{id}").addAllIgnore(List.of("locale", "filters", "heeds")).setPublic(true).setTtlSeconds(3600);
    var caching = ResponseCacheInterceptor.builder(client, Ask.getDescriptor().getFile())
        .cache("conformance.Catalog.Stock", stock.build())
        .build();
    KeyTemplate.of("stock:{id}:reserved");
    var threads = Executors.newFixedThreadPool(32);
    var server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
        .executor(threads).addService(service.build()).intercept(caching).intercept(CatalogServer::authenticate).build().start();
    System.out.println(server.getPort());
    System.in.readAllBytes();
    channel.shutdownNow();
    server.shutdownNow().awaitTermination();
    threads.shutdown();
    caching.close();
    client.close();
  }

  static <Q, R> ServerCall.Listener<Q> authenticate(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
    var authorization = Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
    var user = headers.get(Metadata.Key.of("x-verified", Metadata.ASCII_STRING_MARSHALLER));
    if (user != null) headers.discardAll(authorization);
    if (user != null && !user.isEmpty()) headers.put(authorization, user);
    return next.startCall(call, headers);
  }

  static void handle(Channel origin, Ask request, ServerCall<Ask, Answer> call) {
    Ending ending;
    try {
      ending = OriginGrpc.newBlockingStub(origin).handle(request);
    } catch (StatusRuntimeException error) {
      ending = Ending.newBuilder().setText("incomplete").build();
    }
    if (ending.getWay() == Ending.Way.WAY_THROW) throw new IllegalStateException(ending.getDetails());
    if (ending.getCode() == 0 || ending.getHeadersCount() > 0) call.sendHeaders(metadata(ending.getHeadersMap()));
    if (ending.getCode() == 0) call.sendMessage(Answer.newBuilder().setText(ending.getText()).build());
    var status = Status.fromCodeValue(ending.getCode()).withDescription(ending.getDetails());
    var trailers = metadata(ending.getTrailersMap());
    if (ending.getWay() == Ending.Way.WAY_RETURN) call.close(status, trailers);
    else new Thread(() -> call.close(status, trailers)).start(); // Java's other way is that of an asynchronous handler.
  }

  static Metadata metadata(Map<String, String> values) {
    var metadata = new Metadata();
    values.forEach((name, value) -> metadata.put(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER), value));
    return metadata;
  }
}
