import java.sql.Connection;
import java.sql.DriverManager;
import java.util.ArrayList;
import org.postgresql.PGConnection;

/** Prints the payload that each pgjdbc listener receives. */
class JdbcListeners {
  public static void main(String[] arguments) throws Exception {
    var listeners = new ArrayList<Connection>();
    for (int i = 0; i < Integer.parseInt(arguments[1]); i++) {
      var connection = DriverManager.getConnection(arguments[0]);
      connection.createStatement().execute("LISTEN jobs");
      listeners.add(connection);
    }
    listeners.get(0).createStatement().execute("NOTIFY jobs, 'job'");
    for (var connection : listeners) {
      for (var notification : connection.unwrap(PGConnection.class).getNotifications(0))
        System.out.println(notification.getParameter());
      connection.createStatement().execute("UNLISTEN jobs");
      connection.close();
    }
  }
}
