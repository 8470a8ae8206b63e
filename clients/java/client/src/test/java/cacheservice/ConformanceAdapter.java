package cacheservice;

import static cacheservice.v1.CacheServiceGrpc.*;
import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.v1.*;
import com.google.gson.*;
import com.google.protobuf.Message;
import io.grpc.Context;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.*;
import java.net.ConnectException;
import java.sql.SQLException;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Function;

/** The adapter of clients/conformance. Writes that the library lacks go through its retries, which is what they test. */
public class ConformanceAdapter {
  static final Gson JSON = new GsonBuilder().setStrictness(Strictness.STRICT).serializeNulls().disableHtmlEscaping().create();
  static final JsonElement UNENCODABLE = new JsonPrimitive("unencodable");
  static final ValueCodec<JsonElement> CODEC = ValueCodec.of(value -> {
    if (value == UNENCODABLE) throw new IOException("unencodable");
    return JSON.toJson(value).getBytes(UTF_8);
  }, bytes -> Objects.requireNonNull(JSON.fromJson(ValueCodec.text().decode(bytes), JsonElement.class)));
  /** A node would refuse a thread after two seconds in a queue, which a busy machine may need for a scenario. */
  static final EntryOptions<JsonElement> PATIENT = EntryOptions.of(CODEC).maxWait(Duration.ofSeconds(10));
  static final PrintStream OUT = new PrintStream(new FileOutputStream(FileDescriptor.out), true, UTF_8);
  static final ScheduledExecutorService TIMER = Executors.newScheduledThreadPool(1);
  static final Map<Long, Context.CancellableContext> CALLS = new ConcurrentHashMap<>();
  static final Map<Long, CompletableFuture<Request>> LOADS = new ConcurrentHashMap<>();
  static final ThreadLocal<String> TENANT = new ThreadLocal<>();
  static volatile CacheClient client;

  static class HttpError extends Exception {
    final int status;

    HttpError(String text, int status) {
      super(text);
      this.status = status;
    }
  }

  static class HttpErrors implements ErrorClassifier {
    @Override public boolean isOfFramework() { return true; }
    @Override public ErrorKind classify(Throwable error) { return error instanceof HttpError http ? ErrorClassifier.ofHttpStatus(http.status) : null; }
  }

  record Request(JsonObject fields) {
    boolean has(String name) { return fields.has(name) && !fields.get(name).isJsonNull(); }
    boolean is(String name) { return has(name) && fields.get(name).getAsBoolean(); }
    String text(String name) { return has(name) ? fields.get(name).getAsString() : ""; }
    long number(String name) { return has(name) ? fields.get(name).getAsLong() : 0; }
    Duration time(String name) { return Duration.ofMillis(number(name)); }
    JsonElement value() { return has("value") ? fields.get("value") : null; }
    List<String> texts(String name) { return has(name) ? List.of(JSON.fromJson(fields.get(name), String[].class)) : List.of(); }

    EntryOptions<JsonElement> options() {
      var options = EntryOptions.of(CODEC).stale(time("stale_ms")).staleIfError(time("stale_if_error_ms"))
          .absentTtl(time("absent_ttl_ms")).maxWait(time("wait_ms")).tags(texts("tags"));
      return has("ttl_ms") ? options.ttl(time("ttl_ms")) : options;
    }
  }

  public static void main(String[] args) throws IOException {
    var threads = Executors.newCachedThreadPool();
    new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines().forEach(line -> {
      var request = new Request(JSON.fromJson(line, JsonObject.class));
      var context = request.has("deadline_ms")
          ? Context.ROOT.withDeadlineAfter(request.number("deadline_ms"), TimeUnit.MILLISECONDS, TIMER) : Context.ROOT.withCancellation();
      CALLS.put(request.number("id"), context);
      threads.execute((request.is("deaf") ? context.fork() : context).wrap(() -> respond(request, context)));
    });
    System.exit(0);
  }

  static void respond(Request request, Context context) {
    var response = new HashMap<String, Object>(Map.of("id", request.number("id")));
    TENANT.set(request.text("tenant"));
    try {
      response.put("result", run(request.text("op"), request.text("key"), request));
    } catch (CacheServiceException error) {
      response.putAll(Map.of("error", error.reason(), "message", error.getMessage()));
    } catch (Exception error) {
      response.putAll(Map.of("error", "LOADER_ERROR", "message", String.valueOf(error.getMessage())));
    }
    // As in a gRPC handler, a result reaches no caller that has cancelled.
    if (context.isCancelled() && context.cancellationCause() == null) response.put("error", "CANCELLED");
    CALLS.remove(request.number("id"));
    OUT.println(JSON.toJson(response));
  }

  static Object run(String op, String key, Request request) throws Exception {
    switch (op) {
      case "open" -> open(request);
      case "close" -> client.close();
      case "cancel" -> Optional.ofNullable(CALLS.get(request.number("call"))).ifPresent(call -> call.cancel(null));
      case "loaded" -> LOADS.remove(request.number("call")).complete(request);
      case "set_many" -> client.setAll(request.fields.getAsJsonObject("values").asMap(), request.options());
      case "copy" -> {
        if (request.is("message")) copy(key, request.text("to"), ValueCodec.protobuf(Attempt.parser()));
        else copy(key, request.text("to"), CODEC);
      }
      default -> { return result(op, key, request); }
    }
    return null;
  }

  static Object result(String op, String key, Request request) throws Exception {
    return switch (op) {
      case "near_cache" -> {
        var stats = client.nearCacheStats();
        yield Map.of("hits", stats.hits(), "copies", stats.copies(), "bytes", stats.bytes());
      }
      case "get" -> client.get(key, CODEC);
      case "lookup" -> client.lookup(key, CODEC).map(found -> found.value() == null ? "absent" : "hit").orElse("miss");
      case "get_many" -> client.getAll(request.has("keys") ? request.texts("keys") : List.of(key), CODEC);
      case "get_or_load" -> client.getOrLoad(key, request.options(), () -> load(request.number("id")));
      case "delete_many" -> client.deleteAll(request.texts("keys"));
      case "invalidate_tag" -> client.invalidateTag(request.text("tag"));
      case "invalidate_tenant" -> client.invalidateTenant(request.text("name"));
      case "invalidate_prefix" -> !request.has("over_ms") ? client.invalidatePrefix(request.text("prefix")) : write(getInvalidatePrefixMethod(),
          InvalidatePrefixRequest.newBuilder().setPrefix(client.scope().pattern(request.text("prefix"))).setOverSeconds(request.number("over_ms") / 1e3).build()).getRemoved();
      case "delete" -> !request.has("if_version") ? client.delete(key) : DeleteOutcome.DELETE_OUTCOME_DELETED == write(getDeleteMethod(),
          DeleteRequest.newBuilder().setKey(stored(key)).setIfVersion(Long.parseUnsignedLong(request.text("if_version"))).build()).getOutcome();
      case "set" -> set(key, request);
      case "touch" -> TouchOutcome.TOUCH_OUTCOME_TOUCHED == write(getTouchMethod(),
          TouchRequest.newBuilder().setKey(stored(key)).setTtlSeconds(request.number("ttl_ms") / 1e3).build()).getOutcome();
      case "increment" -> String.valueOf(write(getIncrementMethod(),
          IncrementRequest.newBuilder().setKey(stored(key)).setDelta(request.number("delta")).build()).getValue());
      case "rate_limit" -> {
        var decision = write(getRateLimitMethod(), RateLimitRequest.newBuilder().setKey(stored(key))
            .setLimit((int) request.number("limit")).setPeriodSeconds(request.number("period_ms") / 1e3).build());
        yield Map.of("allowed", decision.getAllowed(), "remaining", decision.getRemaining());
      }
      default -> throw new UnsupportedOperationException(op);
    };
  }

  static void open(Request request) {
    var builder = CacheClient.builder(request.texts("targets")).timeout(request.time("timeout_ms"));
    if (request.has("compress_above")) builder.compressAbove((int) request.number("compress_above"));
    if (request.has("ca_file")) builder.tls(new File(request.text("ca_file")));
    if (request.has("token")) builder.token(request.text("token"));
    if (request.has("wait_ms")) builder.maxWait(request.time("wait_ms"));
    if (request.has("outage_text")) builder.isOutage(error -> error.toString().contains(request.text("outage_text")) ? true : null);
    if (request.has("answer_text")) builder.isOutage(error -> error.toString().contains(request.text("answer_text")) ? false : null);
    if (request.has("near_cache")) builder.nearCache(nearCache(request.fields.get("near_cache")));
    client = builder.classifier(new HttpErrors()).build();
    if (request.has("tenants")) client = client.withTenants(Tenants.of(TENANT).shared(new Request(request.fields.getAsJsonObject("tenants")).texts("shared")));
  }

  /** For the calls that the library lacks. */
  static String stored(String key) { return client.scope().key(key); }

  static NearCache nearCache(JsonElement argument) {
    if (!argument.isJsonObject()) return NearCache.OFF;
    var option = new Request(argument.getAsJsonObject());
    return NearCache.of(option.texts("prefixes").isEmpty() ? List.of("") : option.texts("prefixes")).maxBytes(option.number("max_bytes"));
  }

  static <T> void copy(String key, String to, ValueCodec<T> codec) {
    client.set(to, client.lookup(key, codec).orElseThrow().value(), EntryOptions.of(codec));
  }

  static String set(String key, Request request) {
    if (request.is("if_absent")) {
      if (!client.setIfAbsent(key, request.value(), request.options())) return null;
      return Long.toUnsignedString(newBlockingStub(client.withoutTenants().channel()).get(GetRequest.newBuilder().setKey(stored(key)).build()).getVersion());
    }
    if (!request.is("if_present") && !request.has("if_version")) return Long.toUnsignedString(client.set(key, request.value(), request.options()));
    var set = client.scope().options(key, request.options()).request(stored(key), request.value(), client.stored.compressAbove).setIfPresent(true);
    if (request.has("if_version")) set.setIfVersion(Long.parseUnsignedLong(request.text("if_version")));
    var response = write(getSetMethod(), set.build());
    return response.getOutcome() == SetOutcome.SET_OUTCOME_STORED ? Long.toUnsignedString(response.getVersion()) : null;
  }

  /** The request is built at once, because a retry runs in a thread that lacks the tenant. */
  @SuppressWarnings("unchecked")
  static <Q extends Message, R> R write(MethodDescriptor<Q, R> method, Q request) {
    var field = request.getDescriptorForType().findFieldByName("attempt");
    Function<Attempt, Q> attempts = attempt -> field == null ? request : (Q) request.toBuilder().setField(field, attempt).build();
    try {
      return client.stored.nodes.call(method, Nodes.Kind.WRITE, client.stored.nodes.timeout, attempts, response -> List.of(), client.stored.nodes.executor).join();
    } catch (CompletionException error) {
      throw (RuntimeException) error.getCause();
    }
  }

  static JsonElement load(long id) throws Exception {
    var loaded = new CompletableFuture<Request>();
    LOADS.put(id, loaded);
    OUT.println(JSON.toJson(Map.of("id", id, "event", "load", "recently_changed", Claim.current().orElseThrow().isRecentlyChanged())));
    Context.CancellationListener stop = context -> OUT.println(JSON.toJson(Map.of("id", id, "event", "stop")));
    Context.current().addListener(stop, Runnable::run);
    var end = loaded.join();
    Context.current().removeListener(stop);
    try {
      return outcome(end);
    } finally {
      if (end.has("becomes")) TENANT.set(end.text("becomes"));
    }
  }

  static JsonElement outcome(Request end) throws Exception {
    if (end.has("error")) throw errorOf(end.text("error_kind"), end.text("error"));
    if (end.is("unencodable")) return UNENCODABLE;
    if (!end.has("nested")) return end.value();
    if (!end.text("read").isEmpty()) return JSON.toJsonTree(Arrays.asList(result(end.text("read"), end.text("nested"), end)));
    return client.getOrLoad(end.text("nested"), end.is("hold") ? PATIENT : EntryOptions.of(CODEC), () -> end.is("hold") ? load(end.number("id")) : end.value());
  }

  static Exception errorOf(String name, String text) {
    var chain = name.split("<");
    if (chain.length > 1) return (Exception) errorOf(chain[0], text).initCause(errorOf(chain[1], text));
    var kind = name.split(":");
    return switch (kind[0]) {
      case "timeout" -> new TimeoutException(text);
      case "connection" -> new IOException(text, new ConnectException(text));
      case "sql" -> new SQLException(text, kind[1]);
      case "no_rows" -> new SQLException(text, "02000");
      case "http" -> new HttpError(text, Integer.parseInt(kind[1]));
      case "grpc" -> Status.Code.valueOf(kind[1]).toStatus().withDescription(text).asRuntimeException();
      default -> new Exception(text);
    };
  }
}
