package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import kotlin.coroutines.Continuation;
import kotlinx.coroutines.Dispatchers;
import kotlinx.coroutines.reactor.MonoKt;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.interceptor.CacheInterceptor;
import reactor.core.publisher.Mono;

/** Needs no Kotlin compiler: an interceptor returns the Mono into which Spring turns the body. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class SuspendingTest {
  static class Teas {
    @Cacheable(cacheNames = "suspending", sync = true)
    Object name(int id, Continuation<? super String> continuation) {
      throw new AssertionError("the interceptor stands for this body");
    }
  }

  @Test
  void callersInOneThreadShareOneRunAndLaterOnesHit() {
    var runs = new AtomicInteger();
    var row = new CompletableFuture<String>();
    try (var application = CachingTest.start()) {
      var factory = new ProxyFactory(new Teas());
      factory.addAdvice(application.getBean(CacheInterceptor.class));
      factory.addAdvice(
          (MethodInterceptor) _ -> Mono.fromFuture(row).doOnSubscribe(_ -> runs.incrementAndGet()));
      var teas = (Teas) factory.getProxy();
      Mono<String> call = MonoKt.mono(Dispatchers.getUnconfined(), (_, next) -> teas.name(1, next));

      var callers = Stream.generate(call::toFuture).limit(20).toList();
      row.complete("Tea");
      assertThat(callers).map(CompletableFuture::join).containsOnly("Tea");
      assertThat(call.block()).isEqualTo("Tea");
      assertThat(runs).hasValue(1);
    }
  }
}
