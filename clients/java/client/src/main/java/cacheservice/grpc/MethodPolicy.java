package cacheservice.grpc;

import static cacheservice.grpc.FieldTemplate.isMessage;
import static cacheservice.grpc.FieldTemplate.require;

import cacheservice.EntryOptions;
import cacheservice.KeyTemplate;
import cacheservice.Uncached;
import cacheservice.ValueCodec;
import cacheservice.v1.CachePolicy;
import cacheservice.v1.InvalidationPolicy;
import com.google.protobuf.ByteString;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.MethodDescriptor;
import com.google.protobuf.Message;
import io.grpc.Metadata;
import java.time.Duration;
import java.util.*;

/** A method whose policy has been checked. It is cached if it has a key, and otherwise invalidates. */
final class MethodPolicy {
  final MethodDescriptor method;
  /** Both are null if the method invalidates. */
  final CachePolicy cache;
  private final FieldTemplate key;
  private final List<FieldTemplate> tags, removedKeys;
  private final Set<String> ignored = new HashSet<>(), vary = new TreeSet<>();
  private final List<Condition> bypass = new ArrayList<>();
  /** What the stored responses begin with. */
  final byte[] mark;

  /** Fails, saying what to change, if the policies break a rule. */
  MethodPolicy(MethodDescriptor method, List<Message> policies) {
    this.method = method;
    mark = Shape.mark(method.getOutputType());
    var request = method.getInputType();
    require(!method.isClientStreaming() && !method.isServerStreaming(), "it has a stream, and only unary methods can have a policy");
    require(policies.size() == 1, "it has several policies, and a hit would skip an invalidation: keep one `cache` or `invalidate`");
    require(policies.get(0).getUnknownFields().asMap().isEmpty(), "its policy has a field of a newer options.proto: upgrade cacheservice");
    if (policies.get(0) instanceof InvalidationPolicy policy) {
      require(policy.getKeysCount() + policy.getTagsCount() > 0, "`invalidate` is empty: give it `keys` or `tags`");
      cache = null;
      key = null;
      tags = FieldTemplate.ofTags(request, policy.getTagsList());
      removedKeys = policy.getKeysList().stream().map(text -> FieldTemplate.ofKey(request, text)).toList();
      require(removedKeys.stream().noneMatch(each -> each.hasDigest),
          "a key with {*} cannot be deleted: give its entries `tags`, and invalidate those");
      return;
    }
    cache = (CachePolicy) policies.get(0);
    key = FieldTemplate.ofKey(request, cache.getKey());
    tags = FieldTemplate.ofTags(request, cache.getTagsList());
    removedKeys = List.of();
    cache.getIgnoreList().forEach(name -> FieldTemplate.path(request, name, "`ignore`"));
    cache.getBypassList().forEach(text -> bypass.add(Condition.parse(request, text)));
    ignored.addAll(cache.getIgnoreList());
    require(cache.getPublic() == (cache.getVaryCount() == 0),
        "state either `public: true`, if every caller may see the response, or `vary` with the headers that identify the caller");
    require(cache.getPublic() || key.hasDigest, "`vary` needs {*} in the key, which covers the headers");
    for (var name : cache.getVaryList()) {
      require(name.matches("[\\w.-]+"), "`vary` has \"" + name + "\": give the name of one header in each element");
      vary.add(name.toLowerCase(Locale.ROOT));
    }
    cache.getAllFields().forEach((field, value) -> require(
        !(value instanceof Double seconds) || seconds >= 0.001 && seconds <= 315_360_000, "`" + field.getName() + "` must be 0, or 0.001 to 315360000"));
    var named = new HashSet<>(ignored);
    named.addAll(key.template.names());
    var missing = key.hasDigest ? List.of() : leftOut(request, named, "");
    require(missing.isEmpty(), "the key " + key.text + " leaves out " + missing + ", so different requests would share a response: "
        + "add each to the key, or to `ignore` if the response does not depend on it, or add {*} to the key");
  }

  private static List<String> leftOut(Descriptor message, Set<String> named, String prefix) {
    var missing = new ArrayList<String>();
    for (var field : message.getFields()) {
      var own = prefix + field.getName();
      if (named.contains(own)) continue;
      boolean hasParts = !field.isRepeated() && named.stream().anyMatch(name -> name.startsWith(own + "."));
      missing.addAll(hasParts ? leftOut(field.getMessageType(), named, own + ".") : List.of(own));
    }
    return missing;
  }

  /** Two methods have different responses, so they must not have equal templates. */
  void checkApartFrom(MethodPolicy other) {
    if (other == this || key == null || other.key == null) return;
    require(key.hasDigest || other.key.hasDigest || !key.template.literals().equals(other.key.template.literals()),
        method.getFullName() + " and " + other.method.getFullName() + " would share responses, because their keys " + key.text + " and "
            + other.key.text + " differ at most in the names of fields: give each its own literal text, or add {*}");
  }

  void register() {
    if (key != null) key.template.register();
  }

  <R> EntryOptions<R> options(ValueCodec<R> codec) {
    var options = EntryOptions.of(codec).stale(time(cache.getStaleSeconds()))
        .staleIfError(time(cache.getStaleIfErrorSeconds())).absentTtl(time(cache.getNotFoundTtlSeconds()));
    return cache.getTtlSeconds() == 0 ? options : options.ttl(time(cache.getTtlSeconds())); // A proto's 0 is no time to live.
  }

  private static Duration time(double seconds) { return Duration.ofMillis(Math.round(seconds * 1e3)); }

  List<String> tagsOf(Message request) { return tags.stream().map(tag -> tag.tag(request)).distinct().toList(); }

  List<String> keysRemovedBy(Message request) { return removedKeys.stream().map(each -> each.template.key(each.inKey(request, ""))).toList(); }

  /** @param bypass why the call must run without the cache, or null. The key then only serves to report that. */
  record Key(String text, Uncached bypass) {}

  Key keyOf(Message request, Metadata headers) {
    for (var condition : bypass) if (condition.holds(request)) return bypassed(request, Uncached.DECLINED);
    if (key.hasDigest) {
      var digest = digestOf(request, headers);
      return digest == null ? bypassed(request, Uncached.CLOSURE) : new Key(key.template.key(key.inKey(request, digest)), null);
    }
    if (hasUnknownFields(request, "")) return bypassed(request, Uncached.CLOSURE);
    var own = key.template.ownKey(key.inKey(request, ""));
    return own == null ? bypassed(request, Uncached.OTHER_TEMPLATE) : new Key(own, null);
  }

  private Key bypassed(Message request, Uncached reason) { return new Key(key.template.wholeKey(key.inKey(request, "")), reason); }

  /** Returns null if no digest covers all that the response depends on. */
  private String digestOf(Message request, Metadata headers) {
    var parts = ByteString.EMPTY;
    for (var name : vary) {
      var values = valuesOf(headers, name);
      if (values.stream().allMatch(ByteString::isEmpty)) return null;
      var joined = ByteString.copyFrom(values.stream().map(Digest::delimited).toList());
      parts = parts.concat(Digest.delimited(ByteString.copyFromUtf8(name))).concat(Digest.delimited(joined));
    }
    return Digest.of(method.getFullName(), request, ignored, parts);
  }

  private static List<ByteString> valuesOf(Metadata headers, String name) {
    var values = new ArrayList<ByteString>();
    if (name.endsWith(Metadata.BINARY_HEADER_SUFFIX)) {
      var all = headers.getAll(Metadata.Key.of(name, Metadata.BINARY_BYTE_MARSHALLER));
      if (all != null) all.forEach(value -> values.add(ByteString.copyFrom(value)));
    } else {
      var all = headers.getAll(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER));
      if (all != null) all.forEach(value -> values.add(ByteString.copyFromUtf8(value)));
    }
    // gRPC has replaced bytes that are not ASCII, so two callers could look the same.
    return !name.endsWith("-bin") && values.stream().anyMatch(value -> value.toStringUtf8().contains("\uFFFD")) ? List.of() : values;
  }

  /** Whether a request has content that no template can name: a newer caller's fields, or extensions. */
  private boolean hasUnknownFields(Message message, String prefix) {
    return !message.getUnknownFields().asMap().isEmpty() || message.getAllFields().entrySet().stream().anyMatch(each -> {
      var name = prefix + each.getKey().getName();
      return each.getKey().isExtension() || isMessage(each.getKey()) && !ignored.contains(name) && hasUnknownFields((Message) each.getValue(), name + ".");
    });
  }
}
