package cacheservice;

import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import com.google.rpc.Status;
import io.grpc.Metadata;
import io.grpc.Status.Code;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.List;
import java.util.Map;

/** A failure of the cache. A miss is none, and a loader's own exception is never wrapped in one. */
public class CacheServiceException extends RuntimeException {
  private String reason;
  private Map<String, String> metadata = Map.of();
  private boolean isFromNode;

  CacheServiceException(String reason, String message) {
    super(message);
    this.reason = reason;
  }

  /** The reason in the node's {@code ErrorInfo}, such as NO_OWNER_REACHABLE. It may be more exact than the class. */
  public String reason() { return reason; }

  /** The node's details, such as {@code field} and {@code bound}. */
  public Map<String, String> metadata() { return metadata; }

  boolean isFromNode() { return isFromNode; }

  CacheServiceException with(Map<String, String> metadata) {
    this.metadata = metadata;
    return this;
  }

  Duration retryAfter(long defaultMs) {
    var ms = metadata.getOrDefault("retry_after_ms", "");
    return Duration.ofMillis(ms.matches("[1-9]\\d{0,11}") ? Long.parseLong(ms) : defaultMs);
  }

  /** Whether a value was refused for its size, by a node or by gRPC. */
  boolean isTooLarge() {
    return this instanceof EntryTooLarge || this instanceof ResourceExhausted && !(this instanceof Overloaded) && !isFromNode
        || "value".equals(metadata.get("field")) && metadata.containsKey("bound");
  }

  static CacheServiceException of(io.grpc.Status status, Metadata trailers) {
    return (CacheServiceException) of(StatusProto.fromStatusAndTrailers(status, trailers)).initCause(status.getCause());
  }

  static CacheServiceException of(Status status) {
    var info = ErrorInfo.getDefaultInstance();
    for (var detail : status.getDetailsList()) {
      try {
        if (detail.is(ErrorInfo.class)) info = detail.unpack(ErrorInfo.class);
      } catch (InvalidProtocolBufferException ignored) { // The code decides.
      }
    }
    var error = of(info.getReason(), io.grpc.Status.fromCodeValue(status.getCode()).getCode(), status.getMessage());
    error.isFromNode = !info.getReason().isEmpty();
    if (error.isFromNode) error.reason = info.getReason();
    return error.with(info.getMetadataMap());
  }

  private static CacheServiceException of(String reason, Code code, String message) {
    return switch (reason) {
      case "WRONG_KIND" -> new WrongKind(message);
      case "OVERLOADED" -> new Overloaded(message);
      case "ENTRY_TOO_LARGE" -> new EntryTooLarge(message);
      case "NAMESPACE_FULL" -> new NamespaceFull(message);
      case "NOT_ON_DISK" -> new NotOnDisk(message);
      case "OUTCOME_UNKNOWN" -> new OutcomeUnknown(message);
      case "COLLECTION_TOO_LARGE" -> new CollectionTooLarge(message);
      case "LOCK_UNAVAILABLE" -> new LockUnavailable(message);
      case "ORIGIN_BUSY" -> new OriginBusy(message);
      default -> switch (code) {
        case INVALID_ARGUMENT -> new InvalidArgument(message);
        case UNAUTHENTICATED -> new Unauthenticated(message);
        case PERMISSION_DENIED -> new PermissionDenied(message);
        case FAILED_PRECONDITION -> new FailedPrecondition(message);
        case RESOURCE_EXHAUSTED -> new ResourceExhausted(message);
        case UNAVAILABLE, CANCELLED -> new Unavailable(message); // This client cancels no attempt.
        case DEADLINE_EXCEEDED -> new DeadlineExceeded(message);
        case ABORTED -> new LoadFailed(message);
        case UNIMPLEMENTED -> new Unimplemented(message);
        // Without a reason, it is gRPC's own report of a broken connection.
        default -> reason.isEmpty() ? new Unavailable(message) : new Internal(message);
      };
    };
  }

  /** An argument is outside its bounds. */
  public static final class InvalidArgument extends CacheServiceException {
    InvalidArgument(String message) { super("INVALID_ARGUMENT", message); }
  }

  /** The node does not know the token or certificate. */
  public static final class Unauthenticated extends CacheServiceException {
    Unauthenticated(String message) { super("UNAUTHENTICATED", message); }
  }

  /** The application lacks a right. */
  public static final class PermissionDenied extends CacheServiceException {
    PermissionDenied(String message) { super("PERMISSION_DENIED", message); }
  }

  /** The state of the key does not allow the call. */
  public static class FailedPrecondition extends CacheServiceException {
    FailedPrecondition(String message) { super("FAILED_PRECONDITION", message); }
    FailedPrecondition(String reason, String message) { super(reason, message); }
  }

  /** The key holds a collection in place of a value, or the reverse, or another kind of collection. */
  public static final class WrongKind extends FailedPrecondition {
    WrongKind(String message) { super("WRONG_KIND", message); }
  }

  /** The codec cannot decode the value. */
  public static final class UndecodableValue extends FailedPrecondition {
    private transient List<byte[]> elements = List.of();

    UndecodableValue(String message) { super("UNDECODABLE_VALUE", message); }

    /** After a pop, the stored bytes of the elements that cannot be decoded. They have left the list. */
    public List<byte[]> elements() { return elements; }

    UndecodableValue withElements(List<byte[]> elements) {
      this.elements = List.copyOf(elements);
      return this;
    }
  }

  /** A loader has asked for its own key, directly or through other loaders. */
  public static final class RecursiveLoad extends FailedPrecondition {
    RecursiveLoad(String message) { super("RECURSIVE_LOAD", message); }
  }

  /** A lock has expired or was taken over before its release, so another holder may have worked at the same time. */
  public static final class LockLost extends FailedPrecondition {
    LockLost(String message) { super("LOCK_LOST", message); }
  }

  /** The nodes may be the minority of a partition, behind which the lock may have a holder. */
  public static final class LockUnavailable extends CacheServiceException {
    LockUnavailable(String message) { super("LOCK_UNAVAILABLE", message); }
  }

  /** A limit of the node has been reached. */
  public static class ResourceExhausted extends CacheServiceException {
    ResourceExhausted(String message) { super("RESOURCE_EXHAUSTED", message); }
    ResourceExhausted(String reason, String message) { super(reason, message); }
  }

  /** The node has refused the call for the whole timeout. */
  public static final class Overloaded extends ResourceExhausted {
    Overloaded(String message) { super("OVERLOADED", message); }
  }

  /** The entry would not fit in an empty store. */
  public static final class EntryTooLarge extends ResourceExhausted {
    EntryTooLarge(String message) { super("ENTRY_TOO_LARGE", message); }
  }

  /** The collection is too large for one call. Iterate over it instead. */
  public static final class CollectionTooLarge extends ResourceExhausted {
    CollectionTooLarge(String message) { super("COLLECTION_TOO_LARGE", message); }
  }

  /** The namespace has no room, and never evicts. */
  public static final class NamespaceFull extends ResourceExhausted {
    NamespaceFull(String message) { super("NAMESPACE_FULL", message); }
  }

  /** A durable write could not be journaled. */
  public static final class NotOnDisk extends ResourceExhausted {
    NotOnDisk(String message) { super("NOT_ON_DISK", message); }
  }

  /** No node could serve the call, or the client is closed. */
  public static class Unavailable extends CacheServiceException {
    public Unavailable(String message) { super("UNAVAILABLE", message); }
    Unavailable(String reason, String message) { super(reason, message); }
  }

  /** The write may or may not have been executed. */
  public static final class OutcomeUnknown extends Unavailable {
    OutcomeUnknown(String message) { super("OUTCOME_UNKNOWN", message); }
  }

  /** The timeout, the wait for a load or the caller's gRPC deadline has passed. */
  public static final class DeadlineExceeded extends CacheServiceException {
    DeadlineExceeded(String message) { super("DEADLINE_EXCEEDED", message); }
  }

  /** The thread was interrupted, or the caller's gRPC context was cancelled. */
  public static final class Cancelled extends CacheServiceException {
    public Cancelled(String message) { super("CANCELLED", message); }
  }

  /** The load was refused, because the key's loads keep failing. Do not query the database instead. */
  public static class LoadFailed extends CacheServiceException {
    LoadFailed(String message) { super("LOAD_FAILED", message); }
    LoadFailed(String reason, String message) { super(reason, message); }

    /** The time after which a new call may succeed. */
    public Duration retryAfter() { return retryAfter(1_000); }
  }

  /** The load was refused, because too many are running. */
  public static final class OriginBusy extends LoadFailed {
    OriginBusy(String message) { super("ORIGIN_BUSY", message); }
  }

  /** The server does not have this call. */
  public static final class Unimplemented extends CacheServiceException {
    Unimplemented(String message) { super("UNIMPLEMENTED", message); }
  }

  /** A bug, of which the node's log has the details. */
  public static final class Internal extends CacheServiceException {
    Internal(String message) { super("INTERNAL", message); }
  }
}
