package cacheservice;

import cacheservice.driver.v1.SetRequest;
import java.util.function.UnaryOperator;

/** What must hold for a write to take place. */
public final class Condition {
  /** The key has no entry. */
  public static final Condition IF_ABSENT = new Condition(set -> set.setIfAbsent(true));

  /** The key has an entry. */
  public static final Condition IF_PRESENT = new Condition(set -> set.setIfPresent(true));

  final UnaryOperator<SetRequest.Builder> addTo;

  private Condition(UnaryOperator<SetRequest.Builder> addTo) {
    this.addTo = addTo;
  }

  /** The entry still has the version that a write or {@link CacheClient#getEntry} has returned. */
  public static Condition ifVersion(long version) {
    return new Condition(set -> set.setIfVersion(version));
  }
}
