package cacheservice;

import cacheservice.v1.*;
import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import io.grpc.*;
import io.grpc.stub.MetadataUtils;
import java.io.File;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/** {@code Routed HOST:PORT SERVICE_CONFIG CA TOKEN} drives a PrimaryRouter for test_java_router.py. Commands and results are lines of JSON. */
public class Routed {
  static final Gson JSON = new Gson();
  static final Channel NOWHERE = Grpc.newChannelBuilder("127.0.0.1:1", InsecureChannelCredentials.create()).build();
  static final CallOptions.Key<List<String>> TARGETS = CallOptions.Key.create("targets");
  static final Map<String, Future<?>> begun = new HashMap<>();
  static final Map<String, List<String>> targets = new ConcurrentHashMap<>();
  static final AtomicInteger probes = new AtomicInteger(), reads = new AtomicInteger();
  static final List<String> failedReads = new CopyOnWriteArrayList<>();
  static volatile boolean isCutOff, isShedding;

  /** Records the attempts on a member's channel, and refuses their connections while {@code isCutOff}. */
  static ClientInterceptor spy(String target) {
    return new ClientInterceptor() {
      @Override public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        if (options.getOption(TARGETS) != null) options.getOption(TARGETS).add(target.replace("dns:///", ""));
        if (method.getBareMethodName().equals("Describe")) probes.incrementAndGet();
        if (isShedding && options.getOption(TARGETS) != null) return shedOnce();
        return (isCutOff ? NOWHERE : next).newCall(method, options);
      }
    };
  }

  /** Refuses a call as a busy node does. A real one sheds by its timing, which a test cannot choose. */
  static <Q, R> ClientCall<Q, R> shedOnce() {
    isShedding = false;
    return new ClientCall<>() {
      Listener<R> listener;

      @Override public void start(Listener<R> listener, Metadata headers) { this.listener = listener; }
      @Override public void request(int messages) {}
      @Override public void cancel(String message, Throwable cause) {}
      @Override public void sendMessage(Q message) {}
      @Override public void halfClose() { new Thread(() -> listener.onClose(Status.RESOURCE_EXHAUSTED, new Metadata())).start(); }
    };
  }

  static GetResponse get(Channel router, String key) {
    return CacheServiceGrpc.newBlockingStub(router).withDeadlineAfter(60, TimeUnit.SECONDS).get(GetRequest.newBuilder().setKey(key).build());
  }

  static Future<?> begin(Channel router, String method, String key) {
    targets.put(method + key, new CopyOnWriteArrayList<>());
    var cache = CacheServiceGrpc.newFutureStub(router).withDeadlineAfter(60, TimeUnit.SECONDS).withOption(TARGETS, targets.get(method + key));
    return switch (method) {
      case "Get" -> cache.get(GetRequest.newBuilder().setKey(key).build());
      case "BatchGet" -> cache.batchGet(BatchGetRequest.newBuilder().addKeys(key).build());
      case "GetOrLease" -> cache.getOrLease(GetOrLeaseRequest.newBuilder().setKey(key).setLeaseSeconds(600).build());
      default -> cache.set(SetRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8("Ada")).build());
    };
  }

  static Object run(PrimaryRouter router, String command, List<String> args) throws Exception {
    switch (command) {
      case "positions":
        return args.stream().map(new PrimaryRouter.Ring(Topology.getDefaultInstance())::position).map(Long::toUnsignedString).toList();
      case "primaries":
        var ring = new PrimaryRouter.Ring(Topology.parseFrom(HexFormat.of().parseHex(args.get(0))));
        return args.stream().skip(1).map(key -> ring.clockwise(key).findFirst().get()).toList();
      case "direct":
        return args.stream().filter(key -> get(router, key).getHops() == 0).count();
      case "begin":
        begun.put(args.get(0) + args.get(1), begin(router, args.get(0), args.get(1)));
        return targets.get(args.get(0) + args.get(1));
      case "end":
        var name = args.get(0) + args.get(1);
        try {
          return List.of(begun.get(name).get().toString(), targets.get(name));
        } catch (ExecutionException error) {
          return List.of(error.getCause().getMessage(), targets.get(name));
        }
      case "keep reading":
        Executors.newScheduledThreadPool(1).scheduleWithFixedDelay(() -> {
          try {
            get(router, args.get(reads.getAndIncrement() % args.size()));
          } catch (RuntimeException error) {
            failedReads.add(error.toString());
          }
        }, 0, 10, TimeUnit.MILLISECONDS);
        return true;
      case "failed reads": return failedReads;
      case "probes": return probes.get();
      case "shed": return isShedding = true;
      case "cut off": return isCutOff = true;
      case "reconnect": return isCutOff = false;
      default: throw new IllegalArgumentException(command);
    }
  }

  public static void main(String[] args) throws Exception {
    var config = JSON.fromJson(Files.readString(Path.of(args[1])), new TypeToken<Map<String, ?>>() {});
    var tls = TlsChannelCredentials.newBuilder().trustManager(new File(args[2])).build();
    var headers = new Metadata();
    headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + args[3]);
    Function<String, ManagedChannelBuilder<?>> builder = target ->
        Grpc.newChannelBuilder(target, tls).overrideAuthority("cacheservice").intercept(MetadataUtils.newAttachHeadersInterceptor(headers));
    var channel = builder.apply("dns:///" + args[0]).defaultServiceConfig(config).disableServiceConfigLookUp().build();
    try (var router = new PrimaryRouter(channel, target -> builder.apply(target).intercept(spy(target)))) {
      for (var input = new Scanner(System.in); input.hasNextLine(); ) {
        var words = List.of(JSON.fromJson(input.nextLine(), String[].class));
        System.out.println(JSON.toJson(run(router, words.get(0), words.subList(1, words.size()))));
      }
    }
  }
}
