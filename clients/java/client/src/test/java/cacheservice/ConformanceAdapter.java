package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.v1.Attempt;
import cacheservice.v1.ErrorKind;
import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import com.google.gson.Strictness;
import io.grpc.Context;
import io.grpc.Status;
import java.io.BufferedReader;
import java.io.File;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.net.ConnectException;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The adapter of clients/conformance. */
public class ConformanceAdapter {
  static final Gson JSON =
      new GsonBuilder()
          .setStrictness(Strictness.STRICT)
          .serializeNulls()
          .disableHtmlEscaping()
          .create();
  static final JsonElement UNENCODABLE = new JsonPrimitive("unencodable");
  static final ValueCodec<JsonElement> CODEC =
      ValueCodec.of(
          value -> {
            if (value == UNENCODABLE) {
              throw new IOException("unencodable");
            }
            return JSON.toJson(value).getBytes(UTF_8);
          },
          bytes ->
              Objects.requireNonNull(
                  JSON.fromJson(ValueCodec.text().decode(bytes), JsonElement.class)));

  /**
   * A node would refuse a thread after two seconds in a queue, which a busy machine may need for a
   * scenario.
   */
  static final EntryOptions<JsonElement> PATIENT =
      EntryOptions.of(CODEC).maxWait(Duration.ofSeconds(10));

  static final PrintStream OUT =
      new PrintStream(new FileOutputStream(FileDescriptor.out), true, UTF_8);
  static final ScheduledExecutorService TIMER = Executors.newScheduledThreadPool(1);
  static final Map<Long, Context.CancellableContext> CALLS = new ConcurrentHashMap<>();
  static final Map<Long, CompletableFuture<Request>> LOADS = new ConcurrentHashMap<>();
  static final Map<String, DistributedLock> LOCKS = new ConcurrentHashMap<>();
  static final Map<Long, Subscription<JsonElement>> SUBSCRIPTIONS = new ConcurrentHashMap<>();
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
    @Override
    public boolean isOfFramework() {
      return true;
    }

    @Override
    public ErrorKind classify(Throwable error) {
      return error instanceof HttpError http ? ErrorClassifier.ofHttpStatus(http.status) : null;
    }
  }

  record Request(JsonObject fields) {
    boolean has(String name) {
      return fields.has(name) && !fields.get(name).isJsonNull();
    }

    boolean is(String name) {
      return has(name) && fields.get(name).getAsBoolean();
    }

    String text(String name) {
      return has(name) ? fields.get(name).getAsString() : "";
    }

    long number(String name) {
      return has(name) ? fields.get(name).getAsLong() : 0;
    }

    Duration time(String name) {
      return Duration.ofMillis(number(name));
    }

    long version() {
      return Long.parseUnsignedLong(text("if_version"));
    }

    JsonElement get(String name) {
      return has(name) ? fields.get(name) : null;
    }

    JsonElement value() {
      return get("value");
    }

    List<String> texts(String name) {
      return has(name) ? List.of(JSON.fromJson(fields.get(name), String[].class)) : List.of();
    }

    EntryOptions<JsonElement> options() {
      var options =
          EntryOptions.of(CODEC)
              .stale(time("stale_ms"))
              .staleIfError(time("stale_if_error_ms"))
              .absentTtl(time("absent_ttl_ms"))
              .maxWait(time("wait_ms"))
              .tags(texts("tags"));
      options = is("background") ? options.inBackground() : options;
      return has("ttl_ms") ? options.ttl(time("ttl_ms")) : options;
    }
  }

  /** Serves the requests on the standard input. */
  public static void main(String[] args) throws IOException {
    var threads = Executors.newVirtualThreadPerTaskExecutor();
    new BufferedReader(new InputStreamReader(System.in, UTF_8))
        .lines()
        .forEach(line -> {
          var request = new Request(JSON.fromJson(line, JsonObject.class));
          var context =
              request.has("deadline_ms")
                  ? Context.ROOT.withDeadlineAfter(
                      request.number("deadline_ms"), TimeUnit.MILLISECONDS, TIMER)
                  : Context.ROOT.withCancellation();
          CALLS.put(request.number("id"), context);
          threads.execute(
              (request.is("deaf") ? context.fork() : context)
                  .wrap(() -> respond(request, context)));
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
      response.putAll(
          Map.of("error", "LOADER_ERROR", "message", String.valueOf(error.getMessage())));
    }
    // As in a gRPC handler, a loader's result reaches no caller that has cancelled.
    if (request.text("op").contains("get_or_load")
        && context.isCancelled()
        && context.cancellationCause() == null) {
      response.put("error", "CANCELLED");
    }
    CALLS.remove(request.number("id"));
    OUT.println(JSON.toJson(response));
  }

  static Object run(String op, String key, Request request) throws Exception {
    switch (op) {
      case "open" -> open(request);
      case "close" -> client.close();
      case "cancel" ->
          Optional.ofNullable(CALLS.get(request.number("call")))
              .ifPresent(call -> call.cancel(null));
      case "loaded" -> LOADS.remove(request.number("call")).complete(request);
      case "set_many" ->
          client.setAll(request.fields.getAsJsonObject("values").asMap(), request.options());
      case "mistaken_set" ->
          client.set(
              key,
              new JsonPrimitive(1),
              EntryOptions.of(CODEC).ttl(Duration.ofSeconds(Instant.now().getEpochSecond() + 60)));
      case "subscribe" ->
          SUBSCRIPTIONS.put(request.number("id"), client.subscribe(request.text("topic"), CODEC));
      case "unsubscribe" -> SUBSCRIPTIONS.get(request.number("subscription")).close();
      case "copy" -> {
        if (request.is("message")) {
          copy(key, request.text("to"), ValueCodec.protobuf(Attempt.parser()));
        } else {
          copy(key, request.text("to"), CODEC);
        }
      }
      default -> {
        return result(op, key, request);
      }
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
      case "lookup" ->
          client
              .lookup(key, CODEC)
              .map(found -> found.value() == null ? "absent" : "hit")
              .orElse("miss");
      case "get_many" ->
          client.getAll(request.has("keys") ? request.texts("keys") : List.of(key), CODEC);
      case "get_or_load" ->
          client.getOrLoad(key, request.options(), () -> load(request.number("id"), null));
      case "get_or_load_many" ->
          client.getOrLoadMany(
              request.texts("keys"),
              request.options(),
              keys -> load(request.number("id"), keys).getAsJsonObject().asMap());
      case "delete_many" -> client.deleteAll(request.texts("keys"));
      case "invalidate_tag" -> client.invalidateTag(request.time("over_ms"), request.text("tag"));
      case "invalidate_tenant" -> client.invalidateTenant(request.text("name"));
      case "invalidate_prefix" ->
          client.invalidatePrefix(request.time("over_ms"), request.text("prefix"));
      case "delete" ->
          request.has("if_version") ? client.delete(key, request.version()) : client.delete(key);
      case "set" ->
          set(key, request).stream().mapToObj(Long::toUnsignedString).findAny().orElse(null);
      case "touch" -> client.touch(key, request.time("ttl_ms"));
      case "increment" -> String.valueOf(client.incr(key, request.number("delta")));
      case "rate_limit" -> {
        var decision =
            client.rateLimit(key, (int) request.number("limit"), request.time("period_ms"));
        yield Map.of("allowed", decision.allowed(), "remaining", decision.remaining());
      }
      case "lock" -> {
        var lock =
            request.is("wait")
                ? Optional.of(client.lock(key, request.time("ttl_ms")))
                : client.tryLock(key, request.time("ttl_ms"), Duration.ZERO);
        lock.ifPresent(held -> LOCKS.put(key, held));
        yield lock.map(held -> Long.toUnsignedString(held.token())).orElse(null);
      }
      case "unlock" -> LOCKS.remove(key).release();
      case "scan" ->
          (request.is("values")
                  ? client.scan(request.text("prefix"), CODEC)
                  : client.scan(request.text("prefix")))
              .stream().map(ConformanceAdapter::described).toList();
      case "publish" -> client.publish(request.text("topic"), request.value(), CODEC);
      case "receive" -> SUBSCRIPTIONS.get(request.number("subscription")).receive();
      default ->
          new CollectionCalls(client, request, () -> load(request.number("id"), null))
              .run(op.split("\\.")[0], op.split("\\.")[1]);
    };
  }

  static void open(Request request) {
    var builder =
        CacheClient.builder(request.texts("targets"))
            .timeout(request.time("timeout_ms"))
            .invalidationTimeout(request.time("timeout_ms"));
    if (request.has("compress_above")) {
      builder.compressAbove((int) request.number("compress_above"));
    }
    if (request.has("ca_file")) {
      builder.tls(new File(request.text("ca_file")));
    }
    if (request.has("token")) {
      builder.token(request.text("token"));
    }
    if (request.has("wait_ms")) {
      builder.maxWait(request.time("wait_ms"));
    }
    if (request.has("outage_text")) {
      builder.isOutage(
          error -> error.toString().contains(request.text("outage_text")) ? true : null);
    }
    if (request.has("answer_text")) {
      builder.isOutage(
          error -> error.toString().contains(request.text("answer_text")) ? false : null);
    }
    if (request.has("near_cache")) {
      builder.nearCache(nearCache(request.fields.get("near_cache")));
    }
    client = builder.classifier(new HttpErrors()).build();
    if (request.has("tenants")) {
      client =
          client.withTenants(
              Tenants.of(TENANT)
                  .shared(new Request(request.fields.getAsJsonObject("tenants")).texts("shared")));
    }
  }

  record Described(
      String key,
      Object value,
      String version,
      boolean expires,
      List<String> tags,
      boolean absent,
      String collection) {}

  static Described described(Scan.Entry<?> entry) {
    return new Described(
        entry.key(),
        entry.value(),
        Long.toUnsignedString(entry.version()),
        entry.ttl() != null,
        entry.tags(),
        entry.absent(),
        entry.collection());
  }

  static NearCache nearCache(JsonElement argument) {
    if (!argument.isJsonObject()) {
      return NearCache.OFF;
    }
    var option = new Request(argument.getAsJsonObject());
    return NearCache.of(option.texts("prefixes").isEmpty() ? List.of("") : option.texts("prefixes"))
        .maxBytes(option.number("max_bytes"));
  }

  static <T> void copy(String key, String to, ValueCodec<T> codec) {
    client.set(to, client.lookup(key, codec).orElseThrow().value(), EntryOptions.of(codec));
  }

  static OptionalLong set(String key, Request request) {
    var condition =
        request.has("if_version")
            ? Condition.ifVersion(request.version())
            : request.is("if_absent")
                ? Condition.IF_ABSENT
                : request.is("if_present") ? Condition.IF_PRESENT : null;
    return condition == null
        ? OptionalLong.of(client.set(key, request.value(), request.options()))
        : client.set(key, request.value(), request.options(), condition);
  }

  /** {@code keys} is null unless the call has many. */
  static JsonElement load(long id, List<String> keys) throws Exception {
    var loaded = new CompletableFuture<Request>();
    LOADS.put(id, loaded);
    var event =
        new HashMap<String, Object>(
            Map.of(
                "id",
                id,
                "event",
                "load",
                "recently_changed",
                Claim.current().orElseThrow().isRecentlyChanged()));
    event.computeIfAbsent("keys", _ -> keys);
    OUT.println(JSON.toJson(event));
    Context.CancellationListener stop =
        context -> OUT.println(JSON.toJson(Map.of("id", id, "event", "stop")));
    Context.current().addListener(stop, Runnable::run);
    var end = loaded.join();
    Context.current().removeListener(stop);
    try {
      return outcome(end);
    } finally {
      if (end.has("becomes")) {
        TENANT.set(end.text("becomes"));
      }
    }
  }

  static JsonElement outcome(Request end) throws Exception {
    if (end.has("error")) {
      throw errorOf(end.text("error_kind"), end.text("error"));
    }
    if (end.is("unencodable")) {
      return UNENCODABLE;
    }
    if (!end.has("nested")) {
      return end.value();
    }
    if (!end.text("read").isEmpty()) {
      return JSON.toJsonTree(Arrays.asList(result(end.text("read"), end.text("nested"), end)));
    }
    return client.getOrLoad(
        end.text("nested"),
        end.is("hold") ? PATIENT : EntryOptions.of(CODEC),
        () -> end.is("hold") ? load(end.number("id"), null) : end.value());
  }

  static Exception errorOf(String name, String text) {
    var chain = name.split("<");
    if (chain.length > 1) {
      return (Exception) errorOf(chain[0], text).initCause(errorOf(chain[1], text));
    }
    var kind = name.split(":");
    return switch (kind[0]) {
      case "timeout" -> new TimeoutException(text);
      case "connection" -> new IOException(text, new ConnectException(text));
      case "sql" -> new SQLException(text, kind[1]);
      case "no_rows" -> new SQLException(text, "02000");
      case "http" -> new HttpError(text, Integer.parseInt(kind[1]));
      case "grpc" ->
          Status.Code.valueOf(kind[1]).toStatus().withDescription(text).asRuntimeException();
      default -> new Exception(text);
    };
  }
}
