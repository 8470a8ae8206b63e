package cacheservice.spring.shop;

import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** Cached methods of each kind. The test supplies their queries. */
public class Shop {
  @Cacheable(cacheNames = "products", key = "#id", unless = "#result == 'secret'", condition = "#id != 'never'")
  public String plain(Object id, Callable<String> query) throws Exception {
    return query.call();
  }

  @Cacheable(cacheNames = "products", key = "#id", sync = true)
  public String sync(Object id, Callable<String> query) throws Exception {
    return query.call();
  }

  @Cacheable(cacheNames = "products", key = "#id", unless = "#result == 'secret'")
  public Optional<String> optional(Object id, Callable<String> query) throws Exception {
    return Optional.ofNullable(query.call());
  }

  @Cacheable(cacheNames = "products", key = "#id", unless = "#result == 'secret'")
  public CompletableFuture<String> future(Object id, Callable<String> query) {
    return Mono.fromCallable(query).toFuture();
  }

  @Cacheable(cacheNames = "products", key = "#id", unless = "#result == 'secret'")
  public Mono<String> mono(Object id, Mono<String> query) {
    return query;
  }

  @Cacheable(cacheNames = "products", key = "#id")
  public Flux<String> flux(Object id, Flux<String> query) {
    return query;
  }

  @Cacheable(cacheNames = {"products", "products::b"}, key = "#id")
  public String twoCaches(Object id, Callable<String> query) throws Exception {
    return query.call();
  }

  @Cacheable(cacheNames = "products", key = "#id")
  @CacheEvict(cacheNames = "other", condition = "false")
  public CompletableFuture<String> twoAnnotations(Object id, Callable<String> query) {
    return Mono.fromCallable(query).toFuture();
  }

  @Cacheable(cacheNames = "products", key = "#id")
  public CompletableFuture<String> later(Object id, CompletableFuture<String> row) {
    return row;
  }

  @Cacheable(cacheNames = "products", key = "#variable.get() + #id")
  public Mono<String> byVariable(Object id, ThreadLocal<String> variable) {
    return Mono.just(String.valueOf(variable.get()));
  }

  @Cacheable(cacheNames = "brief", key = "#id")
  public String brief(Object id, Callable<String> query) throws Exception {
    return query.call();
  }

  @Cacheable(cacheNames = "failing", key = "#id")
  public String failing(Object id, Callable<String> query) throws Exception {
    return query.call();
  }

  @Cacheable(cacheNames = "failing", key = "#id")
  public Mono<String> failingMono(Object id) {
    return Mono.just("loaded");
  }

  @CachePut(cacheNames = "products", key = "#id")
  public Object put(Object id, Object value) {
    return value;
  }

  @CachePut(cacheNames = "products", key = "#id")
  public String update(Object id, Callable<String> query) throws Exception {
    return query.call();
  }

  @CachePut(cacheNames = "products", key = "#result")
  public String putUnderResult(String value) {
    return value;
  }

  @CachePut(cacheNames = "products", key = "#id")
  public Mono<String> putMono(Object id, String value) {
    return Mono.just(value);
  }

  @CachePut(cacheNames = "products", key = "#id")
  public Mono<String> updateMono(Object id, Mono<String> query) {
    return query;
  }

  @CacheEvict("products")
  public Mono<Void> evictMono(Object id) {
    return Mono.empty();
  }

  @CacheEvict(cacheNames = "products", beforeInvocation = true)
  public Mono<Void> evictFirstMono(Object id) {
    return Mono.empty();
  }

  @CacheEvict("products")
  public void evict(Object id) {}

  @CacheEvict(cacheNames = "products", beforeInvocation = true)
  public void evictFirst(Object id) {}

  @CacheEvict(cacheNames = "products", allEntries = true)
  public void clear() {}
}
