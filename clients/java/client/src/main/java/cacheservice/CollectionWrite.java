package cacheservice;

import cacheservice.v1.CollectionOutcome;
import cacheservice.v1.CollectionState;
import java.util.List;

/**
 * The result of a write to a collection. The counts that do not apply are 0.
 *
 * @param done false only if {@code ifVersion} or {@code ifPresent} did not hold
 * @param version the collection's version now, or 0 if it is empty and so does not exist
 * @param size how many members, fields or elements it has now
 * @param added how many members or fields are new
 * @param changed how many members have got another score
 * @param removed how many members or fields were removed
 */
public record CollectionWrite(
    boolean done, long version, int size, int added, int changed, int removed) {
  /** The result of an increment, with the new value. */
  public record Incremented<N extends Number>(N value, CollectionWrite write) {}

  /** The result of a pop, with the elements in the order in which they were removed. */
  public record Popped<T>(List<T> elements, CollectionWrite write) {}

  static CollectionWrite of(CollectionState state) {
    return of(state, 0, 0, 0);
  }

  static CollectionWrite of(CollectionState state, int added, int changed, int removed) {
    boolean done =
        state.getOutcome() == CollectionOutcome.COLLECTION_OUTCOME_DONE
            || state.getOutcome() == CollectionOutcome.COLLECTION_OUTCOME_ALREADY_DONE;
    return new CollectionWrite(done, state.getVersion(), state.getSize(), added, changed, removed);
  }
}
