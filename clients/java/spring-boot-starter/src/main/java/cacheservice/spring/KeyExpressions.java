package cacheservice.spring;

import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArraySet;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.cache.interceptor.CacheEvictOperation;
import org.springframework.cache.interceptor.CacheOperation;
import org.springframework.cache.interceptor.CacheOperationSource;
import org.springframework.core.MethodIntrospector;
import org.springframework.expression.spel.SpelNode;
import org.springframework.expression.spel.ast.OpPlus;
import org.springframework.expression.spel.ast.StringLiteral;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.util.ReflectionUtils;

/**
 * Reads the annotations' keys as templates. With {@code #name} and {@code #name + ':email'} in one cache, the name
 * {@code ada:email} spells the key of Ada's address. Such a key belongs to the expression with more literal text.
 */
final class KeyExpressions {
  private static final Log LOG = LogFactory.getLog(KeyExpressions.class);

  /** @param literals the text before, between and after the computed parts */
  private record Template(List<String> literals, int size) {
    static Template of(String expression) {
      var literals = new ArrayList<>(List.of(""));
      if (expression.isBlank()) literals.add("");
      else append(new SpelExpressionParser().parseRaw(expression).getAST(), literals);
      return new Template(List.copyOf(literals), String.join("", literals).length());
    }

    private static void append(SpelNode node, List<String> literals) {
      int last = literals.size() - 1;
      if (node instanceof OpPlus && node.getChildCount() == 2) {
        append(node.getChild(0), literals);
        append(node.getChild(1), literals);
      } else if (node instanceof StringLiteral text) {
        literals.set(last, literals.get(last) + text.getLiteralValue().getValue());
      } else if (last == 0 || !literals.get(last).isEmpty()) {
        literals.add("");
      }
    }

    boolean matches(String key) {
      int last = literals.size() - 1;
      if (last == 0 || !key.startsWith(literals.get(0))) return key.equals(literals.get(0));
      int end = literals.get(0).length();
      for (String literal : literals.subList(1, last)) {
        int start = key.indexOf(literal, end);
        if (start < 0) return false;
        end = start + literal.length();
      }
      return key.endsWith(literals.get(last)) && key.length() - literals.get(last).length() >= end;
    }
  }

  private final Map<String, Template> templates = new ConcurrentHashMap<>();
  /** By the names in the annotations, so that there is a bound even if a CacheResolver makes up others. */
  private final Map<String, Set<Template>> byCache = new ConcurrentHashMap<>();
  private final Set<Template> reported = ConcurrentHashMap.newKeySet();

  /** Another process may have cached the result of a method that this one has not called yet. */
  void addAll(ConfigurableListableBeanFactory beans, CacheOperationSource source) {
    for (String name : beans.getBeanDefinitionNames()) {
      try {
        Class<?> type = AutoProxyUtils.determineTargetClass(beans, name);
        if (type == null || type.getName().startsWith("org.springframework.") || !source.isCandidateClass(type)) continue;
        for (Method method : MethodIntrospector.selectMethods(type, ReflectionUtils.USER_DECLARED_METHODS)) {
          var operations = source.getCacheOperations(method, type);
          if (operations != null) operations.forEach(this::add);
        }
      } catch (RuntimeException | LinkageError error) {
        LOG.debug("the keys of the bean " + name + " are unknown until its methods are called", error);
      }
    }
  }

  private Template add(CacheOperation operation) {
    Template template = templates.computeIfAbsent(operation.getKey(), Template::of);
    if (template.size() == 0 || operation instanceof CacheEvictOperation) return template;
    for (String cache : operation.getCacheNames()) {
      Set<Template> known = byCache.computeIfAbsent(cache, unused -> new CopyOnWriteArraySet<>());
      if (!known.contains(template)) known.add(template);
    }
    return template;
  }

  /** Whether a key that the operation has computed belongs to another. */
  boolean isTaken(CacheOperation operation, Object key) {
    if (!(key instanceof String text)) return false;
    Template own = add(operation);
    for (String cache : operation.getCacheNames()) {
      for (Template other : byCache.getOrDefault(cache, Set.of())) {
        if (other.size() < own.size() || other.equals(own) || !other.matches(text)) continue;
        if (reported.add(other)) {
          LOG.warn("calls of " + operation.getName() + " whose key has the form " + String.join("*", other.literals())
              + " run without the cache " + cache + ", in which another method has such keys");
        }
        return true;
      }
    }
    return false;
  }
}
