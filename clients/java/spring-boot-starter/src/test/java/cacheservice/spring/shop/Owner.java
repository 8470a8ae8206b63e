package cacheservice.spring.shop;

import jakarta.persistence.*;
import java.util.HashSet;
import java.util.Set;

@Entity
public class Owner {
  @Id private long id;
  private String name;
  @ManyToOne(fetch = FetchType.LAZY) private Owner parent;
  @OneToMany(mappedBy = "parent") private Set<Owner> children = new HashSet<>();

  protected Owner() {}

  public Owner(long id, String name, Owner parent) {
    this.id = id;
    this.name = name;
    this.parent = parent;
  }

  public long getId() { return id; }
  public String getName() { return name; }
  public void setName(String name) { this.name = name; }
  public Owner getParent() { return parent; }
  public Set<Owner> getChildren() { return children; }
}
