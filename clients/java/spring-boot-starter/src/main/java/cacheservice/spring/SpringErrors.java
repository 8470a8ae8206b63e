package cacheservice.spring;

import cacheservice.ErrorClassifier;
import cacheservice.v1.ErrorKind;
import java.lang.reflect.Method;
import java.util.Set;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.http.HttpStatusCode;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.web.bind.annotation.ResponseStatus;

/** Says which of Spring's exceptions are outages, which an old value may replace, and which are answers. */
final class SpringErrors implements ErrorClassifier {
  private static final boolean WEB =
      ClassUtils.isPresent("org.springframework.http.HttpStatusCode", SpringErrors.class.getClassLoader());
  // By name, because most of these libraries may be absent.
  private static final Set<String> ANSWERS =
      Set.of(
          "jakarta.persistence.EntityNotFoundException",
          "jakarta.persistence.NoResultException",
          "org.springframework.dao.EmptyResultDataAccessException",
          "org.springframework.orm.ObjectRetrievalFailureException",
          "org.springframework.security.access.AccessDeniedException",
          "org.springframework.security.core.AuthenticationException");
  private static final Set<String> OUTAGES =
      Set.of(
          "jakarta.persistence.QueryTimeoutException",
          "org.springframework.dao.DataAccessResourceFailureException",
          "org.springframework.dao.RecoverableDataAccessException",
          "org.springframework.dao.TransientDataAccessException",
          "org.springframework.transaction.CannotCreateTransactionException",
          "org.springframework.transaction.TransactionTimedOutException",
          "org.springframework.web.client.ResourceAccessException",
          "org.springframework.web.reactive.function.client.WebClientRequestException");

  @Override
  public boolean isOfFramework() {
    return true;
  }

  @Override
  public ErrorKind classify(Throwable error) {
    for (Class<?> type = error.getClass(); type != null; type = type.getSuperclass()) {
      if (ANSWERS.contains(type.getName())) return ErrorKind.ERROR_KIND_ANSWER;
      if (OUTAGES.contains(type.getName())) return ErrorKind.ERROR_KIND_OUTAGE;
    }
    return WEB ? Http.classify(error) : null;
  }

  private static final class Http {
    /** The exceptions of servers, RestClient and WebClient have no common type, but the same method. */
    static ErrorKind classify(Throwable error) {
      Method getter = ClassUtils.getMethodIfAvailable(error.getClass(), "getStatusCode");
      if (getter != null && getter.trySetAccessible()
          && ReflectionUtils.invokeMethod(getter, error) instanceof HttpStatusCode status) {
        return ErrorClassifier.ofHttpStatus(status.value());
      }
      var declared = AnnotatedElementUtils.findMergedAnnotation(error.getClass(), ResponseStatus.class);
      return declared == null ? null : ErrorClassifier.ofHttpStatus(declared.code().value());
    }
  }
}
