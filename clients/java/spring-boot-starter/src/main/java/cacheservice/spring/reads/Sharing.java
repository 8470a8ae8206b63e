package cacheservice.spring.reads;

/** When other callers may get a loaded value, from the best case to the worst. */
public enum Sharing {
  AT_ONCE,
  AT_COMMIT,
  NEVER
}
