package cacheservice.spring;

import cacheservice.spring.Transaction.Writes;
import io.r2dbc.spi.Connection;
import io.r2dbc.spi.IsolationLevel;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.commons.logging.LogFactory;
import org.springframework.r2dbc.connection.ConnectionHolder;
import org.springframework.transaction.reactive.TransactionContext;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** Asks a reactive transaction's connection what it reads. It is a class of its own, because R2DBC may be absent. */
final class R2dbcWrites {
  /** By version, since other databases use the name too. */
  private static final Map<String, Boolean> IS_POSTGRES = new ConcurrentHashMap<>();

  private R2dbcWrites() {}

  /** Whether a connection keeps a snapshot, as MySQL's do by default. R2DBC cannot tell how old that is. */
  static boolean hasSnapshot(TransactionContext context) {
    return context.getResources().values().stream()
        .map(resource -> resource instanceof ConnectionHolder holder ? holder.getConnection().getTransactionIsolationLevel() : null)
        .anyMatch(level -> level != null && level != IsolationLevel.READ_COMMITTED && level != IsolationLevel.READ_UNCOMMITTED);
  }

  static Mono<Writes> of(TransactionContext context) {
    return Mono.defer(() -> {
      Object[] resources = context.getResources().values().toArray();
      if (resources.length != 1 || !(resources[0] instanceof ConnectionHolder holder)) return Mono.just(Writes.UNKNOWN);
      Connection connection = holder.getConnection();
      return isPostgres(connection)
          .filter(Boolean::booleanValue)
          .flatMap(unused -> holds(connection, UncommittedWrites.POSTGRES_HAS_WRITTEN))
          .map(hasWritten -> hasWritten ? Writes.SOME : Writes.NONE)
          .defaultIfEmpty(Writes.UNKNOWN);
    }).onErrorResume(error -> {
      LogFactory.getLog(R2dbcWrites.class).debug("the transaction could not be asked whether it has written", error);
      return Mono.just(Writes.FAILED);
    });
  }

  private static Mono<Boolean> isPostgres(Connection connection) {
    var database = connection.getMetadata();
    if (!database.getDatabaseProductName().equals("PostgreSQL")) return Mono.just(false);
    String version = database.getDatabaseVersion();
    return Mono.justOrEmpty(IS_POSTGRES.get(version))
        .switchIfEmpty(holds(connection, UncommittedWrites.IS_POSTGRES).doOnNext(answer -> IS_POSTGRES.put(version, answer)));
  }

  private static Mono<Boolean> holds(Connection connection, String query) {
    return Flux.defer(() -> connection.createStatement(query).execute())
        .flatMap(result -> result.map((row, metadata) -> row.get(0, Boolean.class)))
        .single();
  }
}
