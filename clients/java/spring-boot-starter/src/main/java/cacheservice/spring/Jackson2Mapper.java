package cacheservice.spring;

import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.jsontype.BasicPolymorphicTypeValidator;
import java.io.IOException;
import java.lang.reflect.Type;
import org.springframework.beans.factory.BeanFactory;

/** The mapper of Spring Boot 3. */
record Jackson2Mapper(ObjectMapper mapper) implements JsonFormat.Mapper {
  static JsonFormat.Mapper of(BeanFactory beans) {
    var own =
        beans
            .getBeanProvider(ObjectMapper.class)
            .getIfUnique(() ->
                new ObjectMapper()
                    .findAndRegisterModules()
                    .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES));
    var noClasses = BasicPolymorphicTypeValidator.builder().build();
    return new Jackson2Mapper(
        own.copy()
            .deactivateDefaultTyping()
            .setPolymorphicTypeValidator(noClasses)
            .enable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS));
  }

  @Override
  public byte[] write(Object value) throws IOException {
    return mapper.writeValueAsBytes(value);
  }

  @Override
  public Object read(byte[] bytes, Type type) throws IOException {
    return mapper.readValue(bytes, mapper.constructType(type));
  }
}
