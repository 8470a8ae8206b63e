package cacheservice;

/** What a {@link Subscription} delivers. */
public sealed interface TopicEvent<T> {
  /** A message, as it was published. */
  record Message<T>(T value) implements TopicEvent<T> {}

  /**
   * Messages were lost: the subscriber was too slow or disconnected, the topic's primary has
   * failed, or the codec has refused one.
   *
   * @param lost their number, or 0 if it is unknown, and may be none
   */
  record Gap<T>(long lost) implements TopicEvent<T> {}
}
