package cacheservice;

import static cacheservice.v1.MemberPhase.*;
import static cacheservice.v1.MemberState.*;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.*;

import cacheservice.driver.v1.CollectionDriverServiceGrpc;
import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.near.Holder;
import cacheservice.v1.*;
import com.dynatrace.hash4j.hashing.Hashing;
import com.google.protobuf.Message;
import io.grpc.*;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.*;
import java.util.logging.Logger;
import java.util.stream.*;

/** A channel that sends each unary call with a {@code key} to that key's primary. See clients/stubs/README.md. */
public final class PrimaryRouter extends Channel implements AutoCloseable {
  private static final Set<String> READS =
      Set.of("Get", "HashGet", "ListRange", "SetContains", "SetMembers", "SortedSetRange", "SortedSetScores");
  /** These are no writes either, but a healthy node may need more than {@link #SLOW_MS} for them. */
  private static final Set<String> LONG_READS = Set.of("GetOrLease", "BatchGet", "SetCombine", "Scan", "Watch");
  private static final Set<String> ROUTED = Set.of(CacheServiceGrpc.SERVICE_NAME, CollectionServiceGrpc.SERVICE_NAME, TopicServiceGrpc.SERVICE_NAME);
  private static final Set<String> WAITS =
      Set.of(DriverServiceGrpc.getGetMethod().getFullMethodName(), CollectionDriverServiceGrpc.getListPopMethod().getFullMethodName());
  private static final long SLOW_MS = 250;
  private static final Metadata.Key<String> CLUSTER = Metadata.Key.of("cacheservice-cluster", Metadata.ASCII_STRING_MARSHALLER);
  private static final Logger LOG = Logger.getLogger(PrimaryRouter.class.getName());

  private final Channel any;
  private final Function<String, ManagedChannelBuilder<?>> builder;
  private final Consumer<Topology> onUpdate;
  private final ScheduledThreadPoolExecutor timer = new ScheduledThreadPoolExecutor(1, task -> {
    var thread = new Thread(task, "cacheservice-router");
    thread.setDaemon(true);
    return thread;
  }, new ThreadPoolExecutor.DiscardPolicy());
  private final Map<List<String>, Link> links = new HashMap<>();
  private volatile Routes routes = new Routes(new Ring(Topology.getDefaultInstance()), Map.of());
  private volatile Topology topology = Topology.getDefaultInstance();

  /**
   * @param any reaches any node, with the service config. Its owner closes it.
   * @param builder begins a channel to a target, with the credentials of {@code any}.
   */
  public PrimaryRouter(Channel any, Function<String, ManagedChannelBuilder<?>> builder) { this(any, builder, topology -> {}); }

  PrimaryRouter(Channel any, Function<String, ManagedChannelBuilder<?>> builder, Consumer<Topology> onUpdate) {
    this.any = any;
    this.builder = builder;
    this.onUpdate = onUpdate;
    timer.setExecuteExistingDelayedTasksAfterShutdownPolicy(false); // A check of deadlines would keep the thread alive.
    timer.scheduleWithFixedDelay(this::refresh, 0, 2, SECONDS);
    timer.scheduleWithFixedDelay(this::probe, SLOW_MS, SLOW_MS, MILLISECONDS);
  }

  @Override public String authority() { return any.authority(); }

  @Override public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    return method.getType() == MethodDescriptor.MethodType.UNARY ? new Call<>(method, options) : any.newCall(method, options);
  }

  @Override public synchronized void close() {
    timer.shutdown();
    links.values().forEach(link -> link.channel().shutdownNow());
  }

  static ManagedChannel connect(Function<String, ManagedChannelBuilder<?>> builder, String address) {
    // No retry policy, which would repeat writes. Round robin reconnects at once when a node ends an old connection.
    return new Connections(() -> builder.apply("dns:///" + address.replace("[", "%5B").replace("]", "%5D"))
        .defaultServiceConfig(Map.of(
            "loadBalancingPolicy", "round_robin", "healthCheckConfig", Map.of("serviceName", "cacheservice.v1.CacheService")))
        .disableServiceConfigLookUp()
        .keepAliveTime(10, SECONDS)
        .keepAliveTimeout(5, SECONDS)
        .maxInboundMessageSize(1 << 30) // The most that max_message_bytes can be. The nodes enforce theirs.
        .build());
  }

  /** The latest topology with a majority; empty before the first. */
  Topology topology() { return topology; }

  /** Returns null unless the key's primary is usable. */
  Holder.Node primaryOf(String key) {
    var current = routes;
    return current.ring.clockwise(key).findFirst().map(current.alive::get).filter(Link::isUsable).orElse(null);
  }

  /** Returns the first member from the key's primary on that is usable and has not been tried, or null. */
  Route routeTo(String key, List<Route> tried) { return routes.first(key, tried); }

  /** The other services answer for the node that is called. */
  static boolean isRouted(MethodDescriptor<?, ?> method) { return ROUTED.contains(method.getServiceName()) || mayWait(method); }

  /** Whether the call may wait for another caller's load, or for an element of a list. */
  static boolean mayWait(MethodDescriptor<?, ?> method) {
    return "GetOrLease".equals(method.getBareMethodName()) || WAITS.contains(method.getFullMethodName());
  }

  /** Takes a method that {@link #isRouted}. */
  static boolean isWrite(MethodDescriptor<?, ?> method) {
    return !READS.contains(method.getBareMethodName()) && !LONG_READS.contains(method.getBareMethodName()) && method != CollectionDriverServiceGrpc.getListPopMethod();
  }

  /** Reports true when a call leaves, and false if gRPC then learns that the node has not seen it. */
  static ClientStreamTracer.Factory tracerOfSending(Consumer<Boolean> onSent) {
    return new ClientStreamTracer.Factory() {
      @Override public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
        if (info.isTransparentRetry()) onSent.accept(false);
        return new ClientStreamTracer() {
          @Override public void streamCreated(Attributes transport, Metadata headers) { onSent.accept(true); }
        };
      }
    };
  }

  /** Two members that are usable, chosen at random. */
  List<Route> someMembers() { return routes.shuffled().limit(2).map(Route.class::cast).toList(); }

  /** The members are asked too, since the application's addresses may all be those of nodes that have gone. */
  private void refresh() {
    Runnable askMembers = () -> someMembers().forEach(member -> describe(member.channel(), view -> {
      if (view.getClusterId().equals(topology.getClusterId())) update(view);
    }, status -> {}));
    describe(any, view -> {
      if (view.getLacksMajority()) askMembers.run();
      else update(view);
    }, status -> {
      LOG.fine("no topology: " + status);
      askMembers.run();
    });
  }

  private void describe(Channel channel, Consumer<Topology> then, Consumer<Status> otherwise) {
    var cluster = ClusterServiceGrpc.newStub(channel).withExecutor(timer).withDeadlineAfter(1, SECONDS);
    cluster.describe(DescribeRequest.getDefaultInstance(), new StreamObserver<>() {
      @Override public void onNext(DescribeResponse response) { then.accept(response.getTopology()); }
      @Override public void onError(Throwable error) { otherwise.accept(Status.fromThrowable(error)); }
      @Override public void onCompleted() {}
    });
  }

  private synchronized void update(Topology topology) {
    if (topology.getLacksMajority() || timer.isShutdown()) return; // A minority loses its writes at the merge.
    var alive = new HashMap<String, Link>();
    for (var member : topology.getMembersList()) {
      if (member.getState() != MEMBER_STATE_ALIVE) continue;
      var identity = List.of(topology.getClusterId(), member.getNodeId(), member.getAddress());
      try {
        alive.put(member.getNodeId(), links.computeIfAbsent(identity, unused -> new Link(topology.getClusterId(), member)));
      } catch (IllegalArgumentException error) { // grpc-java refuses some host names, such as those with "_".
        if (routes.ring.epoch != topology.getRingEpoch()) LOG.info("bypassing " + member.getNodeId() + ": " + error);
      }
    }
    this.topology = topology;
    routes = new Routes(routes.ring.epoch == topology.getRingEpoch() ? routes.ring : new Ring(topology), alive);
    for (var each = links.values().iterator(); each.hasNext(); ) {
      var link = each.next();
      if (alive.get(link.nodeId) == link || !link.isIdle()) continue; // Open calls still need probes.
      link.shutdown();
      each.remove();
    }
    onUpdate.accept(topology);
  }

  private synchronized void probe() { links.values().forEach(Link::probeIfInDoubt); }

  /** The ring of clients/conformance/PROTOCOL.md. It is a circle, so signed order gives the same successors. */
  static final class Ring {
    private final long epoch;
    private final long[] tokens;
    private final String[] owners;
    private final Set<String> colocated = new HashSet<>();

    Ring(Topology topology) {
      var members = topology.getMembersList().stream()
          .filter(each -> Set.of(MEMBER_STATE_ALIVE, MEMBER_STATE_WARMING, MEMBER_STATE_SUSPECT).contains(each.getState()))
          .filter(each -> Set.of(MEMBER_PHASE_WARMING, MEMBER_PHASE_SERVING).contains(each.getPhase()))
          .toList();
      Function<Member, LongStream> tokensOf = each -> LongStream
          .range(0, each.getWeight() * (each.getVirtualNodes() > 0 ? each.getVirtualNodes() : topology.getVirtualNodes()))
          .map(j -> hash(each.getNodeId() + "#" + j));
      epoch = topology.getRingEpoch();
      tokens = members.stream().flatMapToLong(tokensOf).sorted().toArray();
      owners = new String[tokens.length];
      for (var member : members) {
        tokensOf.apply(member).forEach(token -> owners[Arrays.binarySearch(tokens, token)] = member.getNodeId());
        colocated.addAll(member.getColocatedList());
      }
    }

    private static long hash(String text) { return Hashing.xxh3_64().hashBytesToLong(text.getBytes(UTF_8)); }

    long position(String key) {
      if (colocated.contains("@db0") && (!key.startsWith("@db") || key.startsWith("@db\uDBFF\uDF00"))) return hash("@db0");
      int colon = key.indexOf(':'), open = key.indexOf('{'), close = key.indexOf('}', open);
      if (colon >= 0 && colocated.contains(key.substring(0, colon))) return hash(key.substring(0, colon));
      return hash(open >= 0 && close > open + 1 ? key.substring(open + 1, close) : key);
    }

    /** The node ids of the next tokens, the primary's first. */
    Stream<String> clockwise(String key) {
      int above = above(key);
      return IntStream.range(0, reach()).mapToObj(i -> owners[(above + i) % owners.length]);
    }

    private int above(String key) { return Math.abs(Arrays.binarySearch(tokens, position(key)) + 1); }

    /** Only so many tokens are looked at, since no member may be reachable. */
    private int reach() { return Math.min(32, owners.length); }
  }

  private record Routes(Ring ring, Map<String, Link> alive) {
    Stream<Link> shuffled() {
      var links = new ArrayList<>(alive.values());
      java.util.Collections.shuffle(links);
      return links.stream().filter(Link::isUsable);
    }

    /** Every call on a stream comes through here, and so it has a loop. */
    Link first(String key, List<? extends Route> tried) {
      for (int above = ring.above(key), i = 0; i < ring.reach(); i++) {
        var link = alive.get(ring.owners[(above + i) % ring.owners.length]);
        if (link != null && !tried.contains(link) && link.isUsable()) return link;
      }
      return null;
    }

    /** Any member serves a request without a key. Returns null if none is usable. */
    Link choose(Object request, List<Link> tried) {
      if (!(request instanceof Message message)) return null;
      var field = message.getDescriptorForType().findFieldByName(request instanceof PublishRequest ? "topic" : "key");
      if (field != null && message.getField(field) instanceof String key) return first(key, tried);
      return shuffled().filter(link -> !tried.contains(link)).findFirst().orElse(null);
    }
  }

  /** The channel to one member. Only a probe judges it: a call may be slow or fail because of another node, or a lease. */
  private final class Link extends Route {
    final String clusterId, nodeId;
    final Set<Call<?, ?>.Attempt> calls = ConcurrentHashMap.newKeySet();
    volatile Status probed = Status.UNKNOWN;
    volatile boolean hasFailedCall;
    Deadline nextProbe = Deadline.after(0, SECONDS);

    Link(String clusterId, Member member) {
      super(connect(builder, member.getAddress()), timer);
      this.clusterId = clusterId;
      nodeId = member.getNodeId();
    }

    @Override public Metadata headers() {
      var headers = new Metadata();
      headers.put(CLUSTER, clusterId);
      return headers;
    }

    @Override void doubt() { hasFailedCall = true; }

    boolean isUsable() { return probed.isOk() && isConnected(); }

    boolean isIdle() { return calls.isEmpty() && (currentExchange() == null || currentExchange().isIdle()); }

    private boolean isSlow() { return calls.stream().anyMatch(call -> call.slow.isExpired()) || currentExchange() != null && currentExchange().isSlow(); }

    void probeIfInDoubt() {
      var channel = channel();
      if (!nextProbe.isExpired() || probed.isOk() && !hasFailedCall && !isSlow()) return;
      if (isIdle() && Set.of(ConnectivityState.IDLE, ConnectivityState.CONNECTING).contains(channel.getState(true))) return;
      nextProbe = Deadline.after(1, SECONDS);
      hasFailedCall = false;
      channel.resetConnectBackoff(); // It grows to two minutes.
      describe(channel, view -> {
        boolean fits = view.getClusterId().equals(clusterId) && view.getNodeId().equals(nodeId) && !view.getLacksMajority();
        judge(fits ? Status.OK : Status.FAILED_PRECONDITION.withDescription("another node, or one without a majority"));
      }, this::judge);
    }

    void judge(Status status) {
      if (status.getCode() == Status.Code.RESOURCE_EXHAUSTED && probed.isOk()) return; // It is busy, and others would only forward to it.
      if (!status.isOk() && status.getCode() != probed.getCode()) LOG.info("bypassing " + nodeId + ": " + status);
      probed = status;
      if (status.getCode() != Status.Code.DEADLINE_EXCEEDED) return;
      calls.forEach(call -> call.abandon());
      if (currentExchange() != null) currentExchange().abandon();
    }
  }

  /** Tries one member for a plain read, which {@code any} hedges, and up to two for other calls; then {@code any}. */
  private final class Call<Q, R> extends ClientCall<Q, R> {
    final MethodDescriptor<Q, R> method;
    final CallOptions options;
    final boolean isRouted, isRead, isWrite;
    Listener<R> listener;
    Metadata headers;
    Q request;
    ClientCall<Q, R> current;
    int attempts;
    boolean isCancelled;

    Call(MethodDescriptor<Q, R> method, CallOptions options) {
      this.method = method;
      this.options = options;
      isRouted = isRouted(method);
      isRead = READS.contains(method.getBareMethodName()) && !mayWait(method);
      isWrite = isWrite(method);
    }

    @Override public void start(Listener<R> listener, Metadata headers) { this.listener = listener; this.headers = headers; }
    @Override public void request(int messages) {}
    @Override public void sendMessage(Q request) { this.request = request; }
    @Override public void halfClose() { send(null); }

    @Override public synchronized void cancel(String message, Throwable cause) {
      if (isCancelled) return;
      isCancelled = true;
      if (current != null) current.cancel(message, cause);
      else if (listener != null) listener.onClose(Status.CANCELLED.withDescription(message).withCause(cause), new Metadata());
    }

    synchronized boolean send(Link failed) {
      if (isCancelled) return false;
      var link = isRouted && attempts++ < (isRead ? 1 : 2) ? routes.choose(request, failed == null ? List.of() : List.of(failed)) : null;
      var attempt = link == null ? null : new Attempt(link);
      var call = current = link == null ? any.newCall(method, options) : attempt.call;
      var copy = new Metadata();
      copy.merge(headers);
      if (link != null) copy.put(CLUSTER, link.clusterId);
      call.start(link == null ? listener : attempt, copy);
      call.request(2);
      call.sendMessage(request);
      call.halfClose();
      return true;
    }

    final class Attempt extends Listener<R> {
      final Deadline slow = Deadline.after(SLOW_MS, MILLISECONDS);
      final Link link;
      final ClientCall<Q, R> call;
      volatile boolean wasSent;
      Metadata responseHeaders;
      R response;

      Attempt(Link link) {
        this.link = link;
        var deadline = options.getDeadline();
        if (isRead) { // Half of a short deadline is left for another node.
          deadline = deadline == null ? slow : slow.minimum(Deadline.after(deadline.timeRemaining(NANOSECONDS) / 2, NANOSECONDS));
        }
        call = link.channel().newCall(method, options.withDeadline(deadline).withoutWaitForReady().withStreamTracerFactory(tracerOfSending(isSent -> wasSent = isSent)));
        link.calls.add(this);
      }

      void abandon() {
        synchronized (Call.this) { if (!isWrite) call.cancel("the node hangs", null); }
      }

      @Override public void onHeaders(Metadata headers) { responseHeaders = headers; }
      @Override public void onMessage(R message) { response = message; }

      @Override public void onClose(Status reported, Metadata trailers) {
        // Netty's transport reports UNKNOWN if the connection closes while the call is being written.
        boolean isBroken = reported.getCode() == Status.Code.UNKNOWN && reported.getCause() instanceof IOException;
        var status = isBroken ? Status.UNAVAILABLE.withDescription(reported.getDescription()).withCause(reported.getCause()) : reported;
        link.calls.remove(this);
        if (!status.isOk()) link.hasFailedCall = true;
        boolean isUnavailable = status.getCode() == Status.Code.UNAVAILABLE, isLate = status.getCode() == Status.Code.DEADLINE_EXCEEDED;
        boolean isAbandoned = status.getCode() == Status.Code.CANCELLED; // If the caller has cancelled, send() refuses.
        boolean isShed = status.getCode() == Status.Code.RESOURCE_EXHAUSTED; // A busy node refuses our short deadline.
        boolean repeats = isWrite ? (isUnavailable && !wasSent) : (isUnavailable || isAbandoned || (isRead && (isLate || isShed)));
        if (repeats && send(link)) return;
        if (responseHeaders != null) listener.onHeaders(responseHeaders);
        if (response != null) listener.onMessage(response);
        listener.onClose(isWrite && (isUnavailable || isLate) ? status.augmentDescription("the write's outcome is unknown") : status, trailers);
      }
    }
  }
}
