package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheServiceException.InvalidArgument;
import com.google.gson.JsonElement;
import io.grpc.Context;
import java.time.DayOfWeek;
import java.util.*;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import org.junit.jupiter.api.*;

/** Java's own hazards, with a real node. The shared scenarios are in clients/conformance. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TenantsTest {
  static final ThreadLocal<String> TENANT = new ThreadLocal<>();
  static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());
  static final CacheClient PLAIN = Fixtures.client();
  final String key = "invoice:" + UUID.randomUUID();

  @AfterAll static void close() { PLAIN.close(); }

  static void assertSpelled(JsonElement expected, Supplier<String> stored) {
    if (expected.isJsonNull()) assertThrows(InvalidArgument.class, stored::get);
    else assertEquals(expected.getAsString(), stored.get());
  }

  @Test void vectors() throws Exception {
    for (var each : Fixtures.vectors("tenants.json", "names")) {
      var shared = each.getAsJsonArray("shared").asList().stream().map(JsonElement::getAsString).toList();
      var tenants = Tenants.of(each.get("tenant")::getAsString).shared(shared);
      var name = each.get("name").getAsString();
      assertSpelled(each.get("key"), () -> tenants.scope().key(name));
      assertSpelled(each.get("tag"), () -> tenants.scope().tag(name));
      assertSpelled(each.get("pattern"), () -> tenants.scope().pattern(name));
      if (!each.get("key").isJsonNull()) assertEquals(name, Scope.callerKey(each.get("key").getAsString()));
    }
    for (var each : Fixtures.vectors("tenants.json", "tenants")) {
      assertSpelled(each.get("pattern"), () -> Tenants.of(each.get("tenant")::getAsString).scope().everything());
    }
  }

  /** The guides quote this. */
  @Test void theGuide() {
    var addresses = Fixtures.address();

    var tenant = new ThreadLocal<String>(); // your authentication sets it
    var cache = CacheClient.builder(addresses).build().withTenants(Tenants.of(tenant).shared("plan:"));

    try (cache) {
      for (var name : List.of("acme", "globex")) {
        tenant.set(name);
        assertEquals(name, cache.getOrLoad(key, TEXT, tenant::get));
      }
      assertEquals("acme", cache.forTenant("acme").get(key, TEXT.codec()));
      cache.invalidateTenant("acme");
      assertNull(cache.forTenant("acme").get(key, TEXT.codec()));
      assertEquals("globex", cache.get(key, TEXT.codec()));
    }
  }

  @Test void aVariableFollowsALoadAndWhatIsChainedToIt() {
    var cache = PLAIN.withTenants(Tenants.of(TENANT));
    for (var name : List.of("acme", "globex")) {
      TENANT.set(name);
      var chain = cache.getOrLoadAsync(key, TEXT, () -> completedFuture(TENANT.get()))
          .thenCompose(value -> cache.setAsync(key + ":next", value, TEXT))
          .thenCompose(version -> cache.getAsync(key + ":next", TEXT.codec()));
      assertEquals(name, chain.join());
      assertEquals(name, cache.get(key + ":next", TEXT.codec()));
    }
    assertNull(PLAIN.getOrLoadAsync(key, TEXT, () -> completedFuture(TENANT.get())).join(), "a thread of the client has kept a tenant");
  }

  @Test void aResultBelongsToTheTenantForWhichItsCallBegan() {
    var source = new AtomicReference<>("acme");
    var cache = PLAIN.withTenants(Tenants.of(source::get));
    cache.getOrLoad(key, TEXT, () -> source.getAndSet("globex"));
    source.set("acme");
    cache.getOrLoadAsync(key + ":later", TEXT, () -> completedFuture(source.getAndSet("globex"))).join();
    var keys = List.of(key, key + ":later");
    assertEquals(List.of("acme", "acme"), List.copyOf(cache.forTenant("acme").getAll(keys, TEXT.codec()).values()));
    assertEquals(Map.of(), cache.forTenant("globex").getAll(keys, TEXT.codec()));
  }

  @Test void aDeletionWithoutATenantIsAnError() {
    var cache = PLAIN.forTenant(null);
    assertThrows(InvalidArgument.class, () -> cache.delete(key));
    assertThrows(InvalidArgument.class, () -> cache.deleteAsync(key));
    assertThrows(InvalidArgument.class, () -> cache.deleteAll(List.of(key)));
    assertThrows(InvalidArgument.class, () -> cache.invalidateTag(key));
    assertThrows(InvalidArgument.class, () -> cache.invalidatePrefix(key));
    assertThrows(InvalidArgument.class, () -> cache.invalidateTenant(null));
  }

  @Test void aPrefixThatLooksLikeAPatternIsQuestionedOnce() {
    var warnings = new ConcurrentLinkedQueue<String>();
    var before = Log.LOGGER.getFilter();
    Log.LOGGER.setFilter(record -> !record.getMessage().contains("plan:*") || !warnings.add(record.getMessage()));
    try {
      PLAIN.withTenants(Tenants.of(TENANT).shared("plan:*").shared("price:")).forTenant("acme");
      NearCache.of("plan:*");
    } finally {
      Log.LOGGER.setFilter(before);
    }
    assertEquals(List.of("Tenants.shared", "NearCache.of"), warnings.stream().map(each -> each.split(" ")[0]).toList());
  }

  @Test void aContextFollowsALoad() throws Exception {
    Context.Key<Long> tenant = Context.key("tenant");
    var cache = PLAIN.withTenants(Tenants.of(tenant));
    var loaded = Context.current().withValue(tenant, 7L).call(() -> cache.getOrLoadAsync(key, TEXT, () -> completedFuture("of " + tenant.get())));
    assertEquals("of 7", loaded.join());
    assertEquals("of 7", cache.forTenant("7").get(key, TEXT.codec()));
  }

  @Test void aLoaderDoesNotRunWhereAFunctionNamesAnotherTenant() {
    var variable = ThreadLocal.withInitial(() -> "default");
    var cache = PLAIN.withTenants(Tenants.of(variable::get));
    variable.set("acme");
    var load = cache.getOrLoadAsync(key, TEXT, () -> completedFuture(variable.get()));
    assertInstanceOf(IllegalStateException.class, assertThrows(CompletionException.class, load::join).getCause());
    assertEquals("acme", cache.getOrLoad(key, TEXT, variable::get));
  }

  @Test void onlyWhatHasAStableSpellingIsATenant() {
    assertEquals("a@t=MONDAY", PLAIN.forTenant(Optional.of(DayOfWeek.MONDAY)).scope().key("a"));
    assertFalse(PLAIN.forTenant(Optional.empty()).scope().hasTenant());
    for (var tenant : List.of(new Object(), 1.5, "\ud800")) assertThrows(InvalidArgument.class, PLAIN.forTenant(tenant)::scope);
    for (var prefix : List.of("", "a:@")) assertThrows(InvalidArgument.class, () -> Tenants.of(TENANT).shared(prefix));
  }

  @Test void stubsGetNoChannelThatWouldMixTenants() { assertThrows(IllegalStateException.class, PLAIN.forTenant("acme")::channel); }
}
