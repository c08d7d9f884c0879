import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.Supplier;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionSystemException;
import org.springframework.transaction.support.TransactionTemplate;

/** Spring's JdbcTemplate and transaction manager on HikariCP. See driver.ts. */
public class SpringApp {
  private static final String INSERT = "INSERT INTO invoices (tenant, number, amount) VALUES (?, ?, ?)";

  private final JdbcTemplate jdbc;
  private final JdbcTemplate fetching;
  private final TransactionTemplate readWrite;
  private final TransactionTemplate readOnly;
  private final TransactionTemplate snapshot;
  private final TransactionTemplate nested;

  SpringApp(HikariDataSource pool) {
    jdbc = new JdbcTemplate(pool);
    fetching = new JdbcTemplate(pool);
    fetching.setFetchSize(5);
    var manager = new DataSourceTransactionManager(pool);
    readWrite = new TransactionTemplate(manager);
    readOnly = new TransactionTemplate(manager);
    readOnly.setReadOnly(true);
    snapshot = new TransactionTemplate(manager);
    snapshot.setReadOnly(true);
    snapshot.setIsolationLevel(TransactionDefinition.ISOLATION_REPEATABLE_READ);
    nested = new TransactionTemplate(manager);
    nested.setPropagationBehavior(TransactionDefinition.PROPAGATION_NESTED);
  }

  private static Object in(TransactionTemplate template, Supplier<Object> body) {
    return template.execute(status -> body.get());
  }

  private String tenantOf(int member) {
    return jdbc.queryForObject("SELECT tenant FROM members WHERE id = ?", String.class, member);
  }

  private String logIn(int member) {
    return jdbc.queryForObject("SELECT set_config('app.tenant', ?, true)", String.class, tenantOf(member));
  }

  private Object latest() {
    return jdbc.queryForList("SELECT number, amount FROM invoices ORDER BY number DESC LIMIT 3");
  }

  private Object create(int member, int n) {
    String tenant = logIn(member);
    jdbc.batchUpdate(INSERT, List.of(new Object[] {tenant, n, member}, new Object[] {tenant, -n, 0}));
    return latest();
  }

  private Object update(int member, int n) {
    logIn(member);
    int amount = jdbc.queryForObject("SELECT amount FROM invoices WHERE number = 1 FOR UPDATE", Integer.class);
    jdbc.update("UPDATE invoices SET amount = ? WHERE number = 1", amount + n);
    return amount;
  }

  private Object duplicate(int member, int n) {
    String tenant = logIn(member);
    jdbc.update(INSERT, tenant, n, 0);
    return in(nested, () -> jdbc.update(INSERT, tenant, 1, 0));
  }

  /** Makes its settings and takes its lock after the first query, and between the fetches of a portal. */
  private Object report(int member) {
    logIn(member);
    jdbc.execute("SET search_path = reporting, public");
    jdbc.queryForList("SELECT pg_advisory_xact_lock_shared(?)", member);
    Object amounts = fetching.query("SELECT amount FROM invoices ORDER BY number", (row, i) -> {
      if (i == 7) jdbc.execute("SET work_mem = '8MB'");
      return row.getInt(1) * (i % 10 == 0 ? jdbc.queryForObject("SELECT rate FROM rates", Integer.class) : 1);
    });
    jdbc.execute("RESET search_path");
    jdbc.execute("RESET work_mem");
    return amounts;
  }

  /** Holds a session-level lock across transactions, as Flyway does. */
  private Object migrate() {
    return jdbc.execute((Connection connection) -> {
      try (var statement = connection.createStatement()) {
        statement.execute("SELECT pg_advisory_lock(1000)");
        connection.setAutoCommit(false);
        statement.execute("ALTER TABLE invoices ADD COLUMN note text");
        connection.commit();
        connection.setAutoCommit(true);
        statement.execute("CREATE INDEX CONCURRENTLY ON invoices (amount)");
        var unlocked = statement.executeQuery("SELECT pg_advisory_unlock(1000)");
        return unlocked.next() && unlocked.getBoolean(1);
      }
    });
  }

  private Object respond(String request, int member, int n) {
    return switch (request) {
      case "list" -> in(readOnly, () -> List.of(logIn(member), latest()));
      case "create" -> in(readWrite, () -> create(member, n));
      case "update" -> in(readWrite, () -> update(member, n));
      case "anonymous" -> in(readOnly,
          () -> List.of(jdbc.queryForList("SELECT tenant FROM members WHERE id = ?", 0), latest()));
      case "duplicate" -> in(readWrite, () -> duplicate(member, n));
      case "forbidden" -> in(readWrite, () -> jdbc.update(INSERT, "not " + logIn(member), n, 0));
      // Alternately with and without a snapshot.
      case "report" -> in(n % 2 == 0 ? snapshot : readOnly, () -> report(member));
      case "migrate" -> migrate();
      default -> throw new IllegalArgumentException(request);
    };
  }

  private void serve(String line) {
    String[] words = line.split(" ");
    Object result;
    try {
      result = respond(words[1], Integer.parseInt(words[0]), Integer.parseInt(words[2]));
    } catch (RuntimeException error) {
      // A failed rollback would hide the first error.
      Throwable cause = error instanceof TransactionSystemException failed ? failed.getOriginalException() : error;
      while (!(cause instanceof SQLException) && cause.getCause() != null) cause = cause.getCause();
      String code = cause instanceof SQLException sql ? sql.getSQLState() : null;
      result = "error " + code + " " + cause.toString().lines().findFirst().orElse("");
    }
    System.out.println(words[0] + " " + result);
  }

  public static void main(String[] arguments) throws Exception {
    var env = System.getenv();
    int clients = Integer.parseInt(env.get("CLIENTS"));
    try (var pool = new HikariDataSource()) {
      pool.setJdbcUrl(
          "jdbc:postgresql://%s:%s/%s".formatted(env.get("PGHOST"), env.get("PGPORT"), env.get("PGDATABASE")));
      pool.setUsername(env.get("PGUSER"));
      pool.setPassword(env.get("PGPASSWORD"));
      pool.setMaximumPoolSize(clients);
      var application = new SpringApp(pool);
      ExecutorService executor = Executors.newFixedThreadPool(clients);
      new BufferedReader(new InputStreamReader(System.in))
          .lines()
          .forEach(line -> executor.execute(() -> application.serve(line)));
      executor.shutdown();
    }
  }
}
