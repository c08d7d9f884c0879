import java.io.StringReader;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.postgresql.PGConnection;

/** Clients of pgjdbc at the same time, which prepares statements on the server from their first use. */
class JdbcClients {
  private final Connection connection;
  private final int client;
  private final List<String> lines = new ArrayList<>();

  private JdbcClients(Connection connection, int client) {
    this.connection = connection;
    this.client = client;
  }

  public static void main(String[] arguments) throws Exception {
    var url = arguments[0] + "&prepareThreshold=1&ApplicationName=pgjdbc";
    int count = Integer.parseInt(arguments[1]);
    var threads = Executors.newFixedThreadPool(count);
    List<Future<List<String>>> transcripts = new ArrayList<>();
    for (int i = 0; i < count; i++) {
      int client = i;
      transcripts.add(
          threads.submit(
              () -> {
                try (var connection = DriverManager.getConnection(url)) {
                  return new JdbcClients(connection, client).work();
                }
              }));
    }
    threads.shutdown();
    for (var transcript : transcripts) transcript.get().forEach(System.out::println);
  }

  private List<String> work() throws SQLException, java.io.IOException {
    try (var setting = connection.createStatement()) {
      setting.execute("SET app.tenant = '" + client + "'");
    }
    connection.setAutoCommit(false);
    var sum = connection.prepareStatement("SELECT sum(n) + " + client + " FROM visits WHERE client = ?");
    sum.setInt(1, client);
    var insert = connection.prepareStatement("INSERT INTO visits VALUES (?, ?, ?)");
    for (int turn = 0; turn < 6; turn++) {
      fill(insert, turn, client + " was here");
      say("inserted", insert.executeUpdate());
      say("own write", first(sum));
      if (turn % 3 == 0) connection.rollback();
      else connection.commit();
      say("afterwards", first(sum));
      connection.commit();
    }
    try {
      fill(insert, 1, "again");
      insert.executeUpdate();
    } catch (SQLException error) {
      say("again", error.getSQLState() + " " + error.getMessage());
    }
    connection.rollback();
    for (int n = 200; n < 220; n++) {
      fill(insert, n, "batch");
      insert.addBatch();
    }
    say("batch", insert.executeBatch().length);
    var copied = new StringBuilder();
    for (int n = 100; n < 120; n++) copied.append(client + "\t" + n + "\tcopied\n");
    var copy = connection.unwrap(PGConnection.class).getCopyAPI();
    say("copied", copy.copyIn("COPY visits FROM STDIN", new StringReader(copied.toString())));
    connection.commit();
    var all = connection.prepareStatement("SELECT n FROM visits WHERE client = ? ORDER BY n");
    all.setInt(1, client);
    all.setFetchSize(7); // a portal, in several portions
    List<Integer> seen = new ArrayList<>();
    try (var rows = all.executeQuery()) {
      while (rows.next()) seen.add(rows.getInt(1));
    }
    say("portions", seen);
    connection.commit();
    connection.setAutoCommit(true);
    say("tenant", first(connection.prepareStatement("SELECT current_setting('app.tenant')")));
    return lines;
  }

  private void fill(PreparedStatement insert, int n, String note) throws SQLException {
    insert.setInt(1, client);
    insert.setInt(2, n);
    insert.setString(3, note);
  }

  private static String first(PreparedStatement query) throws SQLException {
    try (var rows = query.executeQuery()) {
      rows.next();
      return rows.getString(1);
    }
  }

  private void say(String step, Object value) {
    lines.add("client " + client + " " + step + ": " + value);
  }
}
