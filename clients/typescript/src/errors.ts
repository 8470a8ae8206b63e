/** The base class of the client's errors. A miss or a failed condition is a result, not an error. */
export class CacheError extends Error {
  override readonly name: string = this.constructor.name;
  /** The reason of errors that have no more specific one. */
  static readonly reason: string = "INTERNAL";
  /** The exact cause, the same in all languages: for example NOT_A_COUNTER. */
  readonly reason: string;
  /** Details, such as `field`, `bound` and `retry_after_ms`. */
  readonly metadata: Readonly<Record<string, string>>;

  constructor(message: string, options: { reason?: string; metadata?: Record<string, string>; cause?: unknown } = {}) {
    super(message, options);
    this.reason = options.reason || new.target.reason;
    this.metadata = options.metadata ?? {};
  }
}

/** An argument is out of bounds. A retry cannot succeed. */
export class InvalidArgumentError extends CacheError {
  static override readonly reason = "INVALID_ARGUMENT";
}

/** The nodes accept neither the client's certificate nor its token. */
export class UnauthenticatedError extends CacheError {
  static override readonly reason = "UNAUTHENTICATED";
}

/** The caller lacks a right that the operation needs. */
export class PermissionDeniedError extends CacheError {
  static override readonly reason = "PERMISSION_DENIED";
}

/** The key's state forbids the operation: NOT_A_COUNTER, COUNTER_OVERFLOW, WRONG_KIND, RECURSIVE_LOAD or LOCK_LOST. */
export class FailedPreconditionError extends CacheError {
  static override readonly reason: string = "FAILED_PRECONDITION";
}

/** The cache has a value that the codec cannot read. `cause` is the codec's error. */
export class UndecodableValueError extends FailedPreconditionError {
  static override readonly reason = "UNDECODABLE_VALUE";
}

/** A pop has removed elements that the codec cannot read. */
export class UndecodableElementsError extends UndecodableValueError {
  constructor(
    /** As they were stored. */
    readonly elements: Buffer[],
    cause: unknown,
  ) {
    super(`${elements.length} elements have left the list in this error, because ${(cause as Error).message}`, {
      cause,
    });
  }
}

/** A limit on load, memory or size was reached, in a node or in the client: for example OVERLOADED. */
export class ResourceExhaustedError extends CacheError {
  static override readonly reason = "RESOURCE_EXHAUSTED";
}

/** No node can serve the call at present, or the client is closed. */
export class UnavailableError extends CacheError {
  static override readonly reason: string = "UNAVAILABLE";
}

/** A write that must take effect once, such as an increment, may have been executed. A retry could repeat it. */
export class OutcomeUnknownError extends UnavailableError {
  static override readonly reason = "OUTCOME_UNKNOWN";
}

/** The timeout has passed. An unconditional write may have been executed. */
export class DeadlineExceededError extends CacheError {
  static override readonly reason = "DEADLINE_EXCEEDED";
}

/** Two loads of other callers failed slowly. See `metadata.retry_after_ms`. */
export class LoadFailedError extends CacheError {
  static override readonly reason: string = "LOAD_FAILED";
}

/**
 * The loader was not called, because of max_concurrent_loads or max_loads_per_second.
 * Do not query the database instead. A web server answers with status 503.
 */
export class OriginBusyError extends LoadFailedError {
  static override readonly reason = "ORIGIN_BUSY";
}
