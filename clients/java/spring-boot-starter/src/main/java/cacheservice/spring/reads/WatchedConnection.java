package cacheservice.spring.reads;

import cacheservice.ReadTime;
import cacheservice.spring.reads.Effect.Control;
import cacheservice.spring.reads.Effect.SetIsolation;
import cacheservice.spring.reads.Effect.Write;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.List;
import java.util.Set;
import java.util.stream.Stream;
import net.ttddyy.dsproxy.ExecutionInfo;
import net.ttddyy.dsproxy.QueryInfo;
import net.ttddyy.dsproxy.listener.MethodExecutionContext;
import net.ttddyy.dsproxy.listener.MethodExecutionListener;
import net.ttddyy.dsproxy.listener.QueryExecutionListener;

/** Follows the transactions of a connection, from the moment it is borrowed until it is closed. */
final class WatchedConnection implements QueryExecutionListener, MethodExecutionListener {
  private static final Set<String> ROW_CHANGES = Set.of("insertRow", "updateRow", "deleteRow");

  private final Connection target;
  private final Pool pool;
  private final SqlEffects effects;
  private JdbcTransaction transaction;

  /** Whether a statement has begun the transaction, so that the driver may not know of it. */
  private boolean isBegunByStatement;

  private boolean hasUpdatableResults;

  /** When the application took the driver's own object, through which it may do anything. */
  private ReadTime unwrapped;

  /** The level that JDBC has set, or null. */
  private Isolation chosen;

  private Isolation ofSession;
  private List<Effect> running = List.of();

  WatchedConnection(Connection target, Pool pool, SqlEffects effects) {
    this.target = target;
    this.pool = pool;
    this.effects = effects;
    ofSession = pool.statedFor(target);
  }

  /** Returns the open transaction, or null if each statement commits by itself. */
  JdbcTransaction transaction() {
    if (transaction == null && (isBegunByStatement || !isAutoCommit())) {
      transaction = newTransaction();
      if (unwrapped != null) {
        transaction.reads(unwrapped);
        transaction.writes(Write.ANY_TABLE);
      }
    }
    return transaction;
  }

  /** Whether a result's own calls matter: it can write, or can fail a transaction that has. */
  boolean follows(ResultSet result) {
    try {
      return hasUpdatableResults
          || transaction != null && transaction.mark().writes() > 0 && result.getFetchSize() > 0;
    } catch (SQLException _) {
      return true;
    }
  }

  @Override
  public void beforeQuery(ExecutionInfo execution, List<QueryInfo> queries) {
    running = effectsOf(execution, queries);
    isBegunByStatement |= running.contains(Control.BEGIN);
    var current = transaction() == null ? newTransaction() : transaction;
    if (current.began() == null) {
      current.reads(ReadTime.now());
    }
    for (var effect : running) {
      switch (effect) {
        case Write write -> current.writes(write);
        case SetIsolation setting -> isolate(current, setting);
        case Control.READ_UNCOMMITTED -> current.isolate(Isolation.UNCOMMITTED);
        case Control _ -> {}
      }
    }
    var level = chosen == null ? pool.isolationSoFar() : chosen;
    if (level.orWorse(current.stated()) == Isolation.UNCOMMITTED) {
      UncommittedRows.note();
    }
    if (current != transaction) {
      current.end(true);
    }
    Reads.statementRuns(current, running.stream().noneMatch(Write.class::isInstance));
  }

  @Override
  public void afterQuery(ExecutionInfo execution, List<QueryInfo> queries) {
    if (transaction == null) {
      return;
    }
    if (running.contains(Control.COMMIT) || running.contains(Control.ROLLBACK)) {
      end(execution.isSuccess() && running.contains(Control.COMMIT), execution.isSuccess());
      return;
    }
    if (running.contains(Control.ROLLBACK_TO_SAVEPOINT)) {
      transaction.rolledBackToSavepoint();
    }
    transaction.statementEnded(!execution.isSuccess());
  }

  @Override
  public void beforeMethod(MethodExecutionContext call) {
    var method = call.getMethod();
    var declaring = method.getDeclaringClass();
    boolean isOfDriver = declaring.getModule() != Connection.class.getModule() && isDrivers(call);
    if (method.getName().equals("unwrap") || isOfDriver) {
      unwrapped = ReadTime.earlier(unwrapped, ReadTime.now());
      writesUnseen();
    } else if (declaring == ResultSet.class && ROW_CHANGES.contains(method.getName())) {
      writesUnseen();
    } else if (asksForUpdatableResults(call)) {
      hasUpdatableResults = true;
      writesUnseen();
    }
  }

  @Override
  public void afterMethod(MethodExecutionContext call) {
    boolean hasFailed = call.getThrown() != null;
    if (call.getTarget() != target) {
      if (hasFailed && transaction != null && call.getMethod().getName().equals("next")) {
        transaction.statementEnded(true);
      }
      return;
    }
    Object argument = firstArgument(call);
    switch (call.getMethod().getName()) {
      case "commit" -> end(!hasFailed, !hasFailed);
      case "rollback" -> rollback(argument instanceof Savepoint, hasFailed);
      case "close", "abort" -> end(false, true);
      case "setAutoCommit" -> {
        if (Boolean.TRUE.equals(argument) && !isBegunByStatement && !hasFailed) {
          end(true, true);
        }
      }
      case "setTransactionIsolation" -> {
        if (!hasFailed) {
          choose(Isolation.of((int) argument));
        }
      }
      default -> {}
    }
  }

  private List<Effect> effectsOf(ExecutionInfo execution, List<QueryInfo> queries) {
    if (execution.getStatement() instanceof CallableStatement) {
      return SqlEffects.UNKNOWN;
    }
    if (!execution.isBatch()) {
      return queries.isEmpty() ? List.of() : effectsOf(queries.getFirst());
    }
    return queries.stream()
        .map(this::effectsOf)
        .flatMap(each -> (each.isEmpty() ? SqlEffects.UNKNOWN : each).stream())
        .distinct()
        .toList();
  }

  private List<Effect> effectsOf(QueryInfo query) {
    var found = effects.of(query.getQuery(), pool.dialects());
    if (!found.contains(Control.SET_BY_PARAMETER) || !hasIsolationParameter(query)) {
      return found;
    }
    var worst = new SetIsolation(Isolation.UNCOMMITTED, true);
    return Stream.concat(found.stream(), Stream.of(worst)).toList();
  }

  private static boolean hasIsolationParameter(QueryInfo query) {
    return query.getParametersList().stream()
        .flatMap(List::stream)
        .flatMap(setter -> Stream.of(setter.getArgs()))
        .anyMatch(value -> value instanceof String name && SqlStatement.namesIsolation(name));
  }

  private JdbcTransaction newTransaction() {
    var level = chosen;
    var created = new JdbcTransaction(level == null ? pool::isolation : () -> level);
    created.isolate(ofSession);
    return created;
  }

  /** A statement never makes a level better than JDBC's, since it may not have had an effect. */
  private void isolate(JdbcTransaction current, SetIsolation setting) {
    current.isolate(setting.level());
    if (setting.isForSession() || current != transaction || !pool.scopesSettings()) {
      ofSession = setting.level();
      pool.state(target, ofSession);
    }
  }

  private void choose(Isolation level) {
    chosen = level;
    if (transaction != null) {
      transaction.isolate(level);
    }
  }

  private void writesUnseen() {
    if (transaction() instanceof JdbcTransaction open) {
      open.reads(ReadTime.now());
      open.writes(Write.ANY_TABLE);
      Reads.statementRuns(open, false);
    }
  }

  private void rollback(boolean isToSavepoint, boolean hasFailed) {
    if (!isToSavepoint) {
      end(false, !hasFailed);
    } else if (transaction != null) {
      transaction.rolledBackToSavepoint();
      transaction.statementEnded(hasFailed);
    }
  }

  /** If the end has failed, the writes may still be pending. */
  private void end(boolean commits, boolean isSure) {
    var ended = transaction;
    if (ended == null) {
      return;
    }
    ended.end(commits);
    transaction = null;
    isBegunByStatement &= !isSure;
    if (!isSure && ended.mark().writes() > 0) {
      writesUnseen();
    }
  }

  /** Drivers answer this themselves. It is asked each time, since JTA changes it unseen. */
  private boolean isAutoCommit() {
    try {
      return target.getAutoCommit();
    } catch (SQLException _) {
      return false;
    }
  }

  private static boolean isDrivers(MethodExecutionContext call) {
    var declaring = call.getMethod().getDeclaringClass();
    return declaring != Object.class && !declaring.getName().startsWith("net.ttddyy.");
  }

  private static boolean asksForUpdatableResults(MethodExecutionContext call) {
    Object[] arguments = call.getMethodArgs();
    int concurrency =
        switch (call.getMethod().getName()) {
          case "createStatement" -> 1;
          case "prepareStatement", "prepareCall" -> 2;
          default -> Integer.MAX_VALUE;
        };
    return arguments != null
        && concurrency < arguments.length
        && arguments[concurrency].equals(ResultSet.CONCUR_UPDATABLE);
  }

  private static Object firstArgument(MethodExecutionContext call) {
    Object[] arguments = call.getMethodArgs();
    return arguments == null || arguments.length == 0 ? null : arguments[0];
  }
}
