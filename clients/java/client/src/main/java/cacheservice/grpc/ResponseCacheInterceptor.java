package cacheservice.grpc;

import static cacheservice.grpc.FieldTemplate.require;

import cacheservice.CacheClient;
import cacheservice.Scope;
import cacheservice.v1.CachePolicy;
import cacheservice.v1.InvalidationPolicy;
import cacheservice.v1.Options;
import com.google.protobuf.DescriptorProtos.MethodOptions;
import com.google.protobuf.Descriptors.FileDescriptor;
import com.google.protobuf.Descriptors.MethodDescriptor;
import com.google.protobuf.ExtensionRegistry;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.opentelemetry.api.OpenTelemetry;
import java.util.*;

/**
 * Caches the responses of a gRPC service, as its proto files declare. See docs/guides/grpc-services.md.
 *
 * <p>A hit skips the handler and all later interceptors, so authentication must run before this one. A call waits for
 * the cache in its own thread, so the server must not use {@code directExecutor()}.
 *
 * <p>Tenants have keys and tags of their own if the client is a view from {@code withTenants}, or with {@link
 * Builder#tenantHeader}. Without a tenant, a call bypasses the cache, or fails with FAILED_PRECONDITION before its handler
 * runs if it would invalidate.
 *
 * <p>The handler starts only when the request has arrived, and may respond from any thread. A response is not stored if
 * its call has ended first. The namespace's handlers are then detached for a minute: they learn that their caller has
 * left only after ten seconds, and their responses are stored. A thrown NOT_FOUND is not cached, so pass it to {@code
 * onError}. Calls with a deadline of less than a second fail until the client has noticed that all nodes hang.
 */
public final class ResponseCacheInterceptor implements ServerInterceptor, AutoCloseable {
  /** It takes names as they are stored. */
  final CacheClient client;
  final Metrics metrics;
  final Invalidations invalidations;
  /** By gRPC's name, such as shop.Catalog/GetProduct. */
  final Map<String, MethodPolicy> methods;
  private final CacheClient view;
  private final Runnable endOfMetrics;
  private final Metadata.Key<String> tenantHeader;

  /** @param files those that define the server's services, such as {@code ShopProto.getDescriptor()} */
  public static Builder builder(CacheClient client, FileDescriptor... files) { return new Builder(client, files); }

  public static final class Builder {
    private final CacheClient client;
    private final Map<String, MethodDescriptor> descriptors = new TreeMap<>();
    private final Map<String, List<Message>> policies = new TreeMap<>();
    private Metrics metrics = new Metrics();
    private Metadata.Key<String> tenantHeader;

    private Builder(CacheClient client, FileDescriptor[] files) {
      this.client = client;
      Arrays.stream(files).flatMap(file -> file.getServices().stream()).flatMap(service -> service.getMethods().stream())
          .forEach(method -> descriptors.put(method.getFullName(), method));
    }

    /** Replaces the options of a method such as {@code shop.Catalog.GetProduct}, whose proto file you cannot change. */
    public Builder cache(String method, CachePolicy policy) { return add(method, policy); }

    /** Like {@link #cache}, for a method that changes what others return. */
    public Builder invalidate(String method, InvalidationPolicy policy) { return add(method, policy); }

    /**
     * Takes the tenant from a header, in place of the client's source. Your authentication must set it, and remove what
     * the caller has sent. The client's shared prefixes still apply.
     */
    public Builder tenantHeader(String name) {
      require(name.matches("[\\w.-]+") && !name.toLowerCase(Locale.ROOT).endsWith("-bin"), "tenantHeader must be the name of a text header, got \"" + name + "\"");
      tenantHeader = Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
      return this;
    }

    public Builder metrics(OpenTelemetry telemetry) {
      metrics = Metrics.of(telemetry);
      return this;
    }

    /** @throws IllegalArgumentException with the method's name and what to change, if a policy breaks a rule */
    public ResponseCacheInterceptor build() {
      policies.keySet().forEach(name -> require(descriptors.containsKey(name), "there is no method " + name + " among " + descriptors.keySet()));
      var methods = new LinkedHashMap<String, MethodPolicy>();
      descriptors.forEach((name, method) -> {
        try {
          var own = policies.containsKey(name) ? policies.get(name) : declared(method);
          if (!own.isEmpty()) methods.put(method.getService().getFullName() + "/" + method.getName(), new MethodPolicy(method, own));
        } catch (IllegalArgumentException | InvalidProtocolBufferException error) {
          throw new IllegalArgumentException(name + ": " + error.getMessage());
        }
      });
      require(!methods.isEmpty(), "no method has a policy: pass files that have the option (cacheservice.v1.cache), or call cache()");
      methods.values().forEach(each -> methods.values().forEach(each::checkApartFrom));
      methods.values().forEach(MethodPolicy::register);
      return new ResponseCacheInterceptor(this, methods);
    }

    private Builder add(String method, Message policy) {
      policies.computeIfAbsent(method, name -> new ArrayList<>()).add(Objects.requireNonNull(policy));
      return this;
    }

    /** Parses the options again, because a descriptor that was built at run time may lack our extensions. */
    private static List<Message> declared(MethodDescriptor method) throws InvalidProtocolBufferException {
      var registry = ExtensionRegistry.newInstance();
      Options.registerAllExtensions(registry);
      var options = MethodOptions.parseFrom(method.getOptions().toByteString(), registry);
      var found = new ArrayList<Message>();
      if (options.hasExtension(Options.cache)) found.add(options.getExtension(Options.cache));
      if (options.hasExtension(Options.invalidate)) found.add(options.getExtension(Options.invalidate));
      return found;
    }
  }

  private ResponseCacheInterceptor(Builder builder, Map<String, MethodPolicy> methods) {
    this.methods = methods;
    view = builder.client;
    client = view.withoutTenants();
    tenantHeader = builder.tenantHeader;
    metrics = builder.metrics;
    invalidations = new Invalidations(client);
    endOfMetrics = metrics.observe(client.removals());
  }

  @Override public <Q, R> ServerCall.Listener<Q> interceptCall(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
    var policy = methods.get(call.getMethodDescriptor().getFullMethodName());
    if (policy == null) return next.startCall(call, headers);
    call.request(2); // A second request is an error, which only shows if it is asked for.
    return policy.cache == null ? new InvalidatingCall<>(this, policy, call, headers, next) : new CachedCall<>(this, policy, call, headers, next);
  }

  /** Of several values, one may be the caller's own. And gRPC has replaced bytes that are not ASCII, so two tenants could look the same. */
  Scope scopeOf(Metadata headers) {
    if (tenantHeader == null) return view.scope();
    var values = new ArrayList<String>();
    if (headers.containsKey(tenantHeader)) headers.getAll(tenantHeader).forEach(values::add);
    boolean isClear = values.size() == 1 && values.get(0).length() <= Scope.MAX_TENANT_BYTES && !values.get(0).contains("\uFFFD");
    return view.forTenant(isClear ? values.get(0) : null).scope();
  }

  /** Makes another attempt at invalidations that have failed. Call it after the server has stopped, and before closing the client. */
  @Override public void close() {
    invalidations.close();
    endOfMetrics.run();
  }
}
