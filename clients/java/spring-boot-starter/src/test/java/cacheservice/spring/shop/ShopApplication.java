package cacheservice.spring.shop;

import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.annotation.Import;
import org.springframework.web.bind.annotation.*;
import reactor.core.publisher.Mono;

@SpringBootApplication
@EnableCaching
@Import(Shop.class)
public class ShopApplication {
  @RestController
  record Pages(Shop shop) {
    @GetMapping("/plain/{id}")
    String plain(@PathVariable String id) throws Exception {
      return shop.failing(id, () -> "loaded");
    }

    @GetMapping("/mono/{id}")
    Mono<String> mono(@PathVariable String id) {
      return shop.failingMono(id);
    }
  }

  @RestControllerAdvice
  static class CatchAll {
    @ExceptionHandler
    String handle(Exception error) {
      return "sorry";
    }
  }
}
