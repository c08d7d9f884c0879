import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.Scanner;
import org.postgresql.PGConnection;

/** Clients of pgjdbc, whose statements are prepared on the server from their second use. */
class JdbcClients {
  public static void main(String[] arguments) throws SQLException {
    var url =
        "jdbc:postgresql://127.0.0.1:"
            + System.getenv("PGPORT")
            + "/test?user=postgres&sslmode=disable&prepareThreshold=2&targetServerType=primary";
    var writer = connect(url);
    writer.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
    writer.setAutoCommit(false);
    var reader = connect(url + "&readOnlyMode=always");
    reader.setReadOnly(true);
    for (var input = new Scanner(System.in); input.hasNextLine(); input.nextLine()) {
      for (int n = 0; n < 3; n++) {
        say(writer, "INSERT INTO visits VALUES (?) RETURNING n || current_user", n);
        say(writer, "SELECT ? || current_setting('transaction_isolation')", n);
        writer.commit();
        say(reader, "SELECT ? || who || program FROM place", n);
        say(reader, "SELECT ? || current_setting('default_transaction_read_only')", n);
      }
      System.out.println("idle");
    }
  }

  private static Connection connect(String url) throws SQLException {
    var connection = DriverManager.getConnection(url);
    connection.setSchema("tenant");
    connection.setClientInfo("ApplicationName", "shop");
    connection.createStatement().execute("SET ROLE app");
    return connection;
  }

  private static void say(Connection connection, String sql, int n) throws SQLException {
    try (var statement = connection.prepareStatement(sql)) {
      statement.setInt(1, n);
      var rows = statement.executeQuery();
      rows.next();
      var reported = connection.unwrap(PGConnection.class).getParameterStatuses();
      System.out.println("pgjdbc: " + rows.getString(1) + " " + reported);
    }
  }
}
