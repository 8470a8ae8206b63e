package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.CacheServiceException.InvalidArgument;
import io.grpc.Context;
import java.math.BigInteger;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;

/**
 * The tenant of one call, and how its keys and tags are stored. It is the only place that knows the spelling under
 * "Tenants" in clients/conformance/PROTOCOL.md.
 *
 * <p>Without a tenant, a name that is not shared throws {@link InvalidArgument}. An empty name stays empty, so that it is
 * refused as it is without tenants.
 */
public final class Scope {
  /** That of a client without tenants, which stores all names as they are. */
  public static final Scope PLAIN = new Scope(null, null);
  public static final int MAX_TENANT_BYTES = 128;
  /** In a prefix, it precedes a filter on the rest of the key. */
  private static final String FILTER = Character.toString(0x10FF00) + "\0";
  private static final String MARK = "@t=";
  private static final String SHAPES = "{\"shapes\":[[[[\"segment\"],[],\":%s:\"],[[\"text\"],[],\"\"]],[[[\"segment\"],[],\"%<s\"]]]}";
  private static final HexFormat HEX = HexFormat.of().withUpperCase();

  private final Tenants tenants;
  private final Object tenant;
  /** Empty if there is no tenant. */
  private final String mark;

  Scope(Tenants tenants, Object tenant) {
    this.tenants = tenants;
    this.tenant = tenant;
    mark = markOf(nameOf(tenant));
  }

  public boolean hasTenant() { return !mark.isEmpty(); }

  /** Whether the key or tag belongs to no tenant. It may be given as the caller names it, or as it is stored. */
  public boolean isShared(String name) {
    if (tenants == null) return true;
    for (var prefix : tenants.shared) if (name.startsWith(prefix)) return true;
    return false;
  }

  /** Whether the key can have an entry. If not, a read misses and a load runs uncached. */
  public boolean has(String key) { return hasTenant() || isShared(key) || key.isEmpty(); }

  /** Returns the key as it is stored. */
  public String key(String key) {
    if (tenants == null || key.isEmpty()) return key;
    return isShared(key) ? unmarked(key) : own(key);
  }

  /** Returns the key of a shared entry or a lock, unless it could be a tenant's. */
  String unmarked(String key) { return tenants == null || callerKey(key).equals(key) ? key : refuseMarked(key); }

  private String own(String key) {
    int colon = key.indexOf(':');
    return colon < 0 ? key + markFor(key) : key.substring(0, colon + 1) + markFor(key) + key.substring(colon);
  }

  /** Returns the tag as it is stored. */
  public String tag(String tag) {
    if (tenants == null || tag.isEmpty()) return tag;
    if (isShared(tag)) return tag.contains(MARK) ? refuseMarked(tag) : tag;
    return KeyTemplate.boundedTag(Nodes.checked(tag) + markFor(tag));
  }

  /** Returns the tags of this key's entry as they are stored. */
  public List<String> tags(String key, List<String> tags) {
    if (tenants == null) return tags;
    for (var tag : tags) {
      if (isShared(key) && !isShared(tag)) { // Only the tenant that happened to write the entry could invalidate it.
        throw new InvalidArgument("the tags of the shared key " + Log.quoted(key) + " must be shared too, got " + Log.quoted(tag));
      }
    }
    return tags.stream().map(this::tag).toList();
  }

  <T> EntryOptions<T> options(String key, EntryOptions<T> options) {
    return tenants == null || options.tags.isEmpty() ? options : options.tags(tags(key, options.tags));
  }

  /** Returns what to invalidate for the keys that begin with the prefix. */
  public String pattern(String prefix) { return prefix.isEmpty() || prefix.contains(":") || isShared(prefix) ? key(prefix) : inNamespaces(prefix); }

  /** Returns what to invalidate for all of the tenant's keys. */
  String everything() {
    if (mark.isEmpty()) throw new InvalidArgument("tenant must be the name of one, got none");
    return inNamespaces("");
  }

  /** Returns what all keys that a pattern covers begin with. */
  static String prefixOf(String pattern) { return pattern.contains(FILTER) ? pattern.substring(0, pattern.indexOf(FILTER)) : pattern; }

  /** Returns the prefix for a scan. Without a colon, it also finds other tenants' keys, which {@link #lists} leaves out. */
  String scanned(String prefix) {
    if (isShared(prefix) || prefix.contains(":")) return key(prefix);
    markFor(prefix);
    return prefix;
  }

  /** Whether a scan of the caller's prefix lists a stored key. */
  boolean lists(String prefix, String stored) { return isShared(prefix) || own(callerKey(stored)).equals(stored) && callerKey(stored).startsWith(prefix); }

  String namedKey(String stored) { return tenants == null ? stored : callerKey(stored); }

  /** A tag that was shortened stays as it is stored. */
  String namedTag(String stored) { return hasTenant() && stored.endsWith(mark) ? stored.substring(0, stored.length() - mark.length()) : stored; }

  /** Returns a stored key as its caller has named it. */
  public static String callerKey(String stored) {
    int colon = stored.indexOf(':');
    if (colon < 0) return stored.contains(MARK) ? stored.substring(0, stored.lastIndexOf(MARK)) : stored;
    if (!stored.startsWith(MARK, colon + 1)) return stored;
    int end = stored.indexOf(':', colon + 1);
    return stored.substring(0, colon + 1) + (end < 0 ? "" : stored.substring(end + 1));
  }

  /** Returns what the keys of one tenant and namespace begin with, given one of them as it is stored. */
  public static String namespaceOfTenant(String stored) { return stored.substring(0, stored.indexOf(':', stored.indexOf(':') + 1) + 1); }

  /** Runs a task for this tenant in any thread, if the source of tenants can be set. */
  public void run(Runnable task) {
    if (tenants == null) task.run();
    else tenants.bind(tenant, task);
  }

  /** Whether {@link #run} can take the tenant to another thread. */
  boolean canFollow() { return tenants == null || tenants.canBind(); }

  /** What the caller chains to the result runs for this tenant and in its context, so that a loader's next load is still a nested one. */
  <T> CompletableFuture<T> inContext(CompletableFuture<T> source) { return completing(source, new CompletableFuture<>()); }

  /** Like {@link #inContext}, but the result cannot be cancelled. */
  <T> CompletableFuture<T> written(CompletableFuture<T> write) {
    return completing(write, new CompletableFuture<>() {
      @Override public boolean cancel(boolean mayInterrupt) { return false; }
    });
  }

  private <T> CompletableFuture<T> completing(CompletableFuture<T> source, CompletableFuture<T> result) {
    var context = Context.current();
    source.whenComplete((value, error) -> context.run(() -> run(() -> {
      if (error == null) result.complete(value);
      else result.completeExceptionally(Nodes.unwrapped(error));
    })));
    return result;
  }

  /** Returns the scope that a call would get now, in this thread. It has no tenant if the source fails. */
  public Scope here() {
    try {
      return tenants == null ? this : tenants.scope();
    } catch (RuntimeException lacksAVariable) {
      return new Scope(tenants, null);
    }
  }

  /** Whether this thread has the scope's tenant now, or like the scope has none. */
  public boolean isCurrent() { return equals(here()); }

  /** Call it before a loader in another thread, which would otherwise fill this tenant's entry with another's rows. */
  public void requireCurrent() {
    if (isCurrent()) return;
    throw new IllegalStateException("a loader would run in a thread that lacks its caller's tenant. "
        + "Give Tenants.of the ScopedValue, ThreadLocal or Context.Key itself, so that the tenant can follow the load");
  }

  @Override public boolean equals(Object other) { return other instanceof Scope scope && tenants == scope.tenants && mark.equals(scope.mark); }

  @Override public int hashCode() { return mark.hashCode(); }

  private String inNamespaces(String prefix) { return prefix + FILTER + SHAPES.formatted(markFor(prefix)); }

  private String markFor(String name) {
    if (mark.isEmpty()) throw new InvalidArgument("there is no current tenant, and " + Log.quoted(name) + " is not shared");
    return mark;
  }

  private static String refuseMarked(String name) {
    throw new InvalidArgument("the shared name " + Log.quoted(name) + " must not have a tenant's mark " + MARK);
  }

  private static String nameOf(Object tenant) {
    if (tenant == null) return "";
    if (tenant instanceof Optional<?> optional) return nameOf(optional.orElse(null));
    if (tenant instanceof Enum<?> constant) return constant.name();
    if (tenant instanceof String || tenant instanceof UUID || tenant instanceof Long || tenant instanceof Integer || tenant instanceof Short
        || tenant instanceof BigInteger) {
      return tenant.toString();
    }
    throw new InvalidArgument("a tenant must be a string, an integer, a UUID or an enum constant, got a " + tenant.getClass().getName());
  }

  private static String markOf(String name) {
    if (name.isEmpty()) return "";
    var bytes = name.getBytes(UTF_8);
    if (bytes.length > MAX_TENANT_BYTES) throw new InvalidArgument("a tenant must have at most " + MAX_TENANT_BYTES + " bytes, got " + bytes.length);
    if (!new String(bytes, UTF_8).equals(name)) throw new InvalidArgument("a tenant must be valid Unicode, got a lone surrogate");
    var mark = new StringBuilder(MARK);
    for (byte each : bytes) {
      if (each > 0 && (Character.isLetterOrDigit(each) || "-._~".indexOf(each) >= 0)) mark.append((char) each);
      else HEX.toHexDigits(mark.append('%'), each);
    }
    return mark.toString();
  }
}
