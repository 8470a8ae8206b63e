package cacheservice.spring;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.FieldVisitor;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.core.io.Resource;
import org.springframework.core.io.support.PathMatchingResourcePatternResolver;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;

/**
 * Finds the static fields that may hold an instance of a class. It reads the class files of the
 * application's packages once, and loads only the classes that have such a field.
 */
final class StaticFields {
  private final ClassLoader loader;

  /** For the descriptor of a type, the names of the classes with a static final field of it. */
  private final Supplier<Map<String, Set<String>>> holders;

  StaticFields(List<String> packages, ClassLoader loader) {
    this.loader = loader;
    holders = SingletonSupplier.of(() -> scan(packages));
    // Otherwise the first cached call would wait for all of it.
    Thread.ofVirtual().name("cacheservice-constants").start(holders::get);
  }

  /**
   * Returns the final ones whose type fits, in the class, its supertypes, its enclosing classes and
   * the packages.
   */
  List<Field> finalOnes(Class<?> type) {
    Set<Class<?>> owners = new LinkedHashSet<>();
    for (Class<?> each : supertypes(type)) {
      for (Class<?> outer = each; outer != null; outer = outer.getEnclosingClass()) {
        owners.add(outer);
      }
      for (String name : holders.get().getOrDefault(Type.getDescriptor(each), Set.of())) {
        try {
          owners.add(Class.forName(name, false, loader));
        } catch (ClassNotFoundException | LinkageError expected) {
          // Then no method has returned one of its constants.
        }
      }
    }
    return owners.stream()
        .flatMap(StaticFields::declaredBy)
        .filter(field ->
            Modifier.isFinal(field.getModifiers()) && field.getType().isAssignableFrom(type))
        .toList();
  }

  /**
   * Returns those of the class and its supertypes whose type mentions their owner, as that of a
   * registry does.
   */
  static List<Field> ownOnes(Class<?> type) {
    return supertypes(type).stream()
        .flatMap(StaticFields::declaredBy)
        .filter(field ->
            List.of(field.getGenericType().getTypeName().split("[^\\p{javaJavaIdentifierPart}.]"))
                .contains(field.getDeclaringClass().getName()))
        .toList();
  }

  private static List<Class<?>> supertypes(Class<?> type) {
    var all = new ArrayList<Class<?>>(List.of(type));
    for (int i = 0; i < all.size(); i++) {
      Stream.concat(
              Stream.ofNullable(all.get(i).getSuperclass()), Stream.of(all.get(i).getInterfaces()))
          .filter(each -> !each.getName().startsWith("java.") && !all.contains(each))
          .forEach(all::add);
    }
    return all;
  }

  private static Stream<Field> declaredBy(Class<?> owner) {
    try {
      return Stream.of(owner.getDeclaredFields())
          .filter(field -> Modifier.isStatic(field.getModifiers()) && field.trySetAccessible());
    } catch (LinkageError lacksLibrary) {
      return Stream.empty();
    }
  }

  private Map<String, Set<String>> scan(List<String> packages) {
    var found = new HashMap<String, Set<String>>();
    var resolver = new PathMatchingResourcePatternResolver(loader);
    try {
      for (String name : packages.stream().filter(each -> !each.isEmpty()).toList()) {
        for (Resource file :
            resolver.getResources(
                "classpath*:" + ClassUtils.convertClassNameToResourcePath(name) + "/**/*.class")) {
          addFields(new ClassReader(file.getContentAsByteArray()), found);
        }
      }
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
    return found;
  }

  private static void addFields(ClassReader file, Map<String, Set<String>> found) {
    var visitor =
        new ClassVisitor(SpringAsmInfo.ASM_VERSION) {
          @Override
          public FieldVisitor visitField(
              int access, String name, String descriptor, String signature, Object value) {
            if (Modifier.isStatic(access)
                && Modifier.isFinal(access)
                && descriptor.startsWith("L")
                && !descriptor.startsWith("Ljava/")) {
              found
                  .computeIfAbsent(descriptor, _ -> new HashSet<>())
                  .add(file.getClassName().replace('/', '.'));
            }
            return null;
          }
        };
    file.accept(visitor, ClassReader.SKIP_CODE | ClassReader.SKIP_DEBUG);
  }
}
