package cacheservice.spring.shop;

import java.util.Optional;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.data.domain.Page;
import org.springframework.data.domain.Pageable;
import org.springframework.data.jpa.repository.JpaRepository;

public interface Owners extends JpaRepository<Owner, Long> {
  @Override
  @Cacheable("owners")
  Optional<Owner> findById(Long id);

  @Override
  @Cacheable("owners")
  Page<Owner> findAll(Pageable pageable);
}
