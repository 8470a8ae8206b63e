package cacheservice.spring.reads;

import org.springframework.util.ClassUtils;

/** Which of the optional libraries the application has. */
final class Libraries {
  static final boolean JDBC = has("org.springframework.jdbc.datasource.ConnectionHolder");
  static final boolean JPA =
      has("org.springframework.orm.jpa.EntityManagerHolder")
          && has("jakarta.persistence.EntityManager");
  static final boolean HIBERNATE = JPA && has("org.hibernate.Session");
  static final boolean MYBATIS = has("org.mybatis.spring.SqlSessionHolder");
  static final boolean R2DBC = has("org.springframework.r2dbc.connection.ConnectionHolder");

  private Libraries() {}

  private static boolean has(String name) {
    return ClassUtils.isPresent(name, Libraries.class.getClassLoader());
  }
}
