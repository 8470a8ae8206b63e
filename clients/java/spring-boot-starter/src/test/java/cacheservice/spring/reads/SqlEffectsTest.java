package cacheservice.spring.reads;

import static org.assertj.core.api.Assertions.assertThat;

import cacheservice.spring.reads.Effect.Control;
import cacheservice.spring.reads.Effect.SetIsolation;
import cacheservice.spring.reads.Effect.Write;
import cacheservice.spring.reads.SqlLexer.Dialect;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.api.Test;

class SqlEffectsTest {
  private final SqlEffects effects = new SqlEffects(List.of("Tax", "shop.discount"));

  private void check(Dialect dialect, String lines, Effect... expected) {
    for (String sql : lines.lines().toList()) {
      assertThat(effects.of(sql, Set.of(dialect))).as(sql).containsExactly(expected);
    }
  }

  @Test
  void ordinaryQueriesOnlyRead() {
    var queries =
        """
        select p.id,p.name from product p left join (a join b on a.x=b.x) on p.id=a.id where p.id=?
        select count(*) from product p where upper(p.name) like upper(?) escape '\\' or p.id in (?,?)
        select 1 from p where a like ? escape '\\' or b like ? escape '\\' fetch first (?) rows only
        select cast(p.price as numeric(10,2)),p.x::varchar(9),row_number() over(order by p.id) from p
        /* update Product */ select 'delete', 'it''s; insert', `update`, "into" from p -- merge()
        with recursive up (id,parent) as (select 1,2), b (c) as not materialized (select 3) table up
        select * from (values (1,2)) v(a,b), unnest(?) as t(x) where exists(select 1) for update
        (select p.update from p for no key update) union all (select nextval('ids'));
        select tax(price), shop.discount(price), pg_catalog.lower(name) from product
        set local role shop
        savepoint one
        """;
    check(Dialect.STANDARD, queries);
    check(Dialect.MYSQL, queries);
    check(Dialect.STANDARD, "select $a$ ' delete $a$, E'\\' update', [insert] /* /* */ into */");
    check(Dialect.MYSQL, "select 'a\\' delete' # into\nselect \"b\\\" update\"");
  }

  @Test
  void explainRunsItsStatementOnlyWithAnalyze() {
    var plans =
        """
        EXPLAIN SELECT * FROM product
        explain (format json, costs off) update product set price = 1
        explain format=tree insert into product (id) values (1)
        explain query plan delete from product
        """;
    check(Dialect.STANDARD, plans);
    check(Dialect.MYSQL, plans);
    check(
        Dialect.STANDARD,
        """
        EXPLAIN ANALYSE DELETE FROM product
        explain (buffers, analyze) delete from product
        explain ("analyze" true) delete from product
        explain select 1; truncate product
        """,
        Write.ANY_TABLE);
  }

  @Test
  void settingsLocksAndPureFunctionsOnlyRead() {
    var queries =
        """
        select set_config('app.tenant', ?, true), pg_catalog.set_config('search_path', 'a', false)
        select pg_advisory_lock(1), pg_advisory_lock_shared(1), pg_advisory_xact_lock(1)
        select pg_advisory_xact_lock_shared(1), pg_advisory_unlock(1), pg_advisory_unlock_all()
        select pg_advisory_unlock_shared(1), pg_try_advisory_lock(1), pg_try_advisory_xact_lock(1)
        select pg_try_advisory_lock_shared(1), pg_try_advisory_xact_lock_shared(1)
        SELECT GET_LOCK('a', 1), RELEASE_LOCK('a'), ord('a'), bitand(1, 2), bitor(1, 2), bitxor(1, 2)
        select json_merge_preserve('[]', tags) from product where ? member of (tags)
        select t.v from unnest(?) with ordinality t(v, i)
        """;
    check(Dialect.STANDARD, queries);
    check(Dialect.MYSQL, queries);
    check(Dialect.STANDARD, "select set_config(?, ?, true)", Control.SET_BY_PARAMETER);
  }

  @Test
  void whatIsNoPlainQueryMayWriteAnyTable() {
    check(
        Dialect.STANDARD,
        """
        call pay(1)
        {call pay(?)}
        select pay(1)
        select "Pay" /* now */ (1)
        select other.lower(name), discount(1) from product
        select distinct on (id) pay(id) from product
        select * from a, pay(b) as (c int)
        with gone as (delete from product returning *) select * from gone
        select * from final table (insert into product values (1))
        select * into copy from product
        select a # pay(1), b[pay(2)]
        select 'open
        explain analyze update product set price = 1
        begin pay(1)
        update product set price = pay(1)
        update a join b on a.id = b.id set b.price = 1
        update p set price = 1 from product p
        delete p from product p join b
        delete from a using a, b
        truncate product
        """,
        Write.ANY_TABLE);
    check(Dialect.MYSQL, "select 1 /*!50000 , pay(1) */\nselect 1--pay(1)", Write.ANY_TABLE);
    check(Dialect.STANDARD, "select 1; drop table a", Write.ANY_TABLE);
  }

  @Test
  void textThatReadsDifferentlyWithEscapesMayWrite() {
    assertThat(effects.of("select '\\'', pay(1) -- '", Set.of(Dialect.MYSQL)))
        .contains(Write.ANY_TABLE);
  }

  @Test
  void plainWritesNameTheirTable() {
    check(
        Dialect.STANDARD,
        """
        insert into Product (id,name) values (?,lower(?)) on conflict (id) do update set name=?
        insert ignore into shop."product" values (1) on duplicate key update price=values(price)
        update product p1_0 set price=(select max(price) from other) where p1_0.id=?
        delete from product p1_0 where p1_0.id in (?)
        delete from product
        """,
        new Write("product"));
  }

  @Test
  void isolationIsFoundInEachSpelling() {
    check(
        Dialect.MYSQL,
        """
        SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED
        set @@session.tx_isolation = 'READ-UNCOMMITTED'
        set transaction_isolation = ?
        select set_config('default_transaction_isolation', 'read uncommitted', false)
        """,
        new SetIsolation(Isolation.UNCOMMITTED, true));
    check(
        Dialect.STANDARD,
        "begin isolation level repeatable read",
        new SetIsolation(Isolation.SNAPSHOT, false),
        Control.BEGIN);
    check(
        Dialect.STANDARD,
        "select * from p with (nolock)\nselect * from p with ur\nset transaction snapshot '1'",
        Control.READ_UNCOMMITTED);
  }
}
