package cacheservice.spring.reads;

import cacheservice.ReadTime;
import cacheservice.spring.reads.JdbcTransaction.Mark;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.BooleanSupplier;
import org.springframework.transaction.reactive.TransactionContext;

/** What one run of a cached method may have read. One thread at a time uses it. */
public final class Reads {
  private static final ThreadLocal<Reads> RUNNING = new ThreadLocal<>();
  private static final int ITEM_BYTES = 200;

  /** The part of a transaction in which the method has read. A mark is null until it is known. */
  private record Part(Mark start, Mark end) {
    Part with(Part other) {
      boolean startsFirst = start != null && !other.start.isBefore(start);
      boolean endsLast = end == null || !end.isBefore(other.end);
      return new Part(startsFirst ? start : other.start, endsLast ? end : other.end);
    }
  }

  private final Map<JdbcTransaction, Part> transactions = new HashMap<>();
  private final List<BooleanSupplier> afterCommit = new ArrayList<>();
  private ThreadResources resources;
  private Reads enclosing;
  private ReadTime since;
  private Sharing sharing = Sharing.AT_ONCE;
  private boolean seesOthersChanges;
  private boolean hasRunStatements;

  private Reads() {}

  /**
   * Follows this thread until {@link #end}.
   *
   * @param arguments those of the method, or null if it may have captured anything
   */
  public static Reads begin(Object[] arguments) {
    var reads = new Reads();
    reads.resources = ThreadResources.beforeMethod(arguments);
    reads.enclosing = RUNNING.get();
    RUNNING.set(reads);
    return reads;
  }

  /** Returns what any method could read now, in this thread. */
  public static Reads possible() {
    var reads = new Reads();
    reads.conclude(ThreadResources.withoutMethod());
    return reads;
  }

  /** Call it in the same thread, however the method has ended. */
  public void end() {
    RUNNING.set(enclosing);
    enclosing = null;
    conclude(resources);
    resources = null;
  }

  /** Adds the transaction of a publisher's subscriber. */
  public void add(TransactionContext reactive) {
    ReactiveResources.describe(reactive, this);
  }

  /** Adds other reads that have ended. */
  public void add(Reads other) {
    other.transactions.forEach((each, part) -> transactions.merge(each, part, Part::with));
    afterCommit.addAll(other.afterCommit);
    seesOthersChanges |= other.seesOthersChanges;
    restrict(other.sharing);
    readSince(other.since);
  }

  /** Notes that the running methods of this thread use the value of these reads. */
  public void passOn() {
    for (Reads reads = RUNNING.get(); reads != null; reads = reads.enclosing) {
      if (reads.afterCommit.size() < SessionChanges.MAX_CHANGES) {
        reads.add(this);
      } else {
        reads.restrict(Sharing.NEVER);
      }
    }
  }

  /** Makes the sharing no better than this. */
  public void restrict(Sharing limit) {
    sharing = sharing.compareTo(limit) >= 0 ? sharing : limit;
  }

  /** Returns when others may get the value. */
  public Sharing sharing() {
    return sharing;
  }

  /** Returns the earliest moment whose rows the value may show, or null for the latest ones. */
  public ReadTime since() {
    return since;
  }

  /** Whether the value may show what other transactions have not committed. */
  public boolean seesOthersChanges() {
    return seesOthersChanges;
  }

  /** Whether no rollback or failure is known to have undone what the method saw. */
  public boolean isKept() {
    return transactions.entrySet().stream()
        .allMatch(each -> each.getKey().keeps(each.getValue().end()));
  }

  /** Call it after Spring's commit. Returns whether that has made true what the method saw. */
  public boolean isCommitted() {
    return transactions.entrySet().stream().allMatch(each -> isTrue(each.getKey(), each.getValue()))
        && afterCommit.stream().allMatch(BooleanSupplier::getAsBoolean);
  }

  /** Returns about how much memory it takes to keep this. */
  public long bytes() {
    return (long) ITEM_BYTES * (1 + transactions.size() + afterCommit.size());
  }

  static void statementRuns(JdbcTransaction transaction, boolean isQuery) {
    for (Reads reads = RUNNING.get(); reads != null; reads = reads.enclosing) {
      reads.hasRunStatements = true;
      if (!transaction.isOpen()) {
        reads.readIn(transaction.isolation(), null);
        continue;
      }
      reads.join(transaction);
      if (isQuery && reads.transactions.get(transaction).start() == null) {
        reads.transactions.put(transaction, new Part(transaction.mark(), null));
      }
    }
  }

  boolean hasRunStatements() {
    return hasRunStatements;
  }

  void join(JdbcTransaction transaction) {
    if (!transactions.containsKey(transaction)) {
      forgetEnded(); // A method may run any number of transactions.
      transactions.put(transaction, new Part(null, null));
    }
  }

  void readIn(Isolation isolation, ReadTime snapshot) {
    if (isolation == Isolation.SNAPSHOT) {
      readSince(snapshot);
    } else if (isolation == Isolation.UNCOMMITTED) {
      seesOthersChanges = true;
      restrict(Sharing.NEVER);
    }
  }

  void readSince(ReadTime time) {
    since = ReadTime.earlier(since, time);
  }

  /** Holds the value back, and drops it unless the condition holds after the commit. */
  void requireAfterCommit(BooleanSupplier condition) {
    restrict(Sharing.AT_COMMIT);
    afterCommit.add(condition);
  }

  private void conclude(ThreadResources resources) {
    resources.describe(this);
    forgetEnded();
    transactions.replaceAll((transaction, part) -> {
      readIn(transaction.isolation(), transaction.began());
      Mark end = transaction.mark();
      restrict(end.writes() > 0 ? Sharing.AT_COMMIT : Sharing.AT_ONCE);
      return new Part(part.start() == null ? end : part.start(), end);
    });
  }

  /** A transaction that the method has committed itself is the method's own business. */
  private void forgetEnded() {
    for (var ended : transactions.keySet().stream().filter(each -> !each.isOpen()).toList()) {
      transactions.remove(ended);
      readIn(ended.isolation(), ended.began());
      if (ended.mark().writes() > 0 && !ended.keeps(ended.mark())) {
        restrict(Sharing.NEVER);
      }
    }
  }

  private static boolean isTrue(JdbcTransaction transaction, Part part) {
    return part.end().writes() == 0 || transaction.hasCommitted(part.start(), part.end());
  }
}
