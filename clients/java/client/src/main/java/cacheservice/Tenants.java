package cacheservice;

import cacheservice.CacheServiceException.InvalidArgument;
import io.grpc.Context;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import java.util.function.BiConsumer;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * Says where the current tenant comes from, and which entries all tenants share. See docs/guides/tenants.md.
 *
 * <p>A tenant is a string of up to 128 bytes, an integer, a UUID or an enum constant, or an Optional of one. Null and the
 * empty string mean that there is none.
 */
public final class Tenants {
  private final Supplier<?> source;
  /** Runs a task while the source returns the given value. Null if it cannot be told to. */
  private final BiConsumer<Object, Runnable> binding;
  final List<String> shared;

  private Tenants(Supplier<?> source, BiConsumer<Object, Runnable> binding, List<String> shared) {
    this.source = source;
    this.binding = binding;
    this.shared = shared;
  }

  /** The client sets the variable in its own threads, while they run a caller's loader or complete its future. */
  @SuppressWarnings("unchecked")
  public static <T> Tenants of(ThreadLocal<T> variable) {
    return new Tenants(variable::get, (tenant, task) -> {
      T own = variable.get();
      variable.set((T) tenant);
      try {
        task.run();
      } finally {
        variable.set(own);
      }
    }, List.of());
  }

  @SuppressWarnings("unchecked")
  public static <T> Tenants of(Context.Key<T> key) {
    return new Tenants(key::get, (tenant, task) -> Context.current().withValue(key, (T) tenant).run(task), List.of());
  }

  /** The client binds the value in its own threads, as it does a ThreadLocal. Where it is not bound, there is no tenant. */
  @SuppressWarnings("unchecked")
  public static <T> Tenants of(ScopedValue<T> value) {
    return new Tenants(() -> value.isBound() ? value.get() : null, (tenant, task) -> {
      if (tenant == null && !value.isBound()) task.run();
      else ScopedValue.where(value, (T) tenant).run(task);
    }, List.of());
  }

  /**
   * Each call runs the function in its caller's thread. The client cannot take such a tenant along, so a loader that
   * would run in a thread where the function names another one fails with an IllegalStateException instead.
   */
  public static Tenants of(Supplier<?> current) { return new Tenants(Objects.requireNonNull(current), null, List.of()); }

  /** Returns a copy for which the keys and tags that begin with one of these prefixes also belong to no tenant. */
  public Tenants shared(String... prefixes) { return shared(List.of(prefixes)); }

  public Tenants shared(Collection<String> prefixes) {
    for (var prefix : prefixes) {
      if (prefix.isEmpty() || prefix.contains("@")) { // It could cover the stored keys of tenants.
        throw new InvalidArgument("each of shared must be a prefix without '@', such as 'plan:', got " + Log.quoted(prefix));
      }
    }
    Log.warnOfPatterns("Tenants.shared", prefixes.stream().filter(prefix -> !shared.contains(prefix)).toList());
    return new Tenants(source, binding, Stream.concat(shared.stream(), prefixes.stream()).distinct().toList());
  }

  public List<String> sharedPrefixes() { return shared; }

  /** Returns a copy whose tenant is always this one. */
  public Tenants fixedTo(Object tenant) { return new Tenants(() -> tenant, (same, task) -> task.run(), shared); }

  /** The scope of the current tenant. */
  public Scope scope() { return new Scope(this, source.get()); }

  boolean canBind() { return binding != null; }

  void bind(Object tenant, Runnable task) {
    if (canBind()) binding.accept(tenant, task);
    else task.run();
  }
}
