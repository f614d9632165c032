import java.util.Collections;
import java.util.Hashtable;
import java.util.List;
import javax.naming.NamingException;
import javax.naming.directory.InitialDirContext;

/** Looks up a name with the JDK's own DNS client, JNDI. InetAddress uses the C library instead. */
public class Resolve {
    public static void main(String[] arguments) throws NamingException {
        String url = "dns://" + arguments[0] + ":" + arguments[1] + "/" + arguments[2];
        lookUp(url, "A").forEach(System.out::println);
        lookUp(url, "SRV").forEach(record -> System.out.println(record.toString().split(" ", 3)[2]));
    }

    private static List<?> lookUp(String url, String type) throws NamingException {
        // JNDI returns the truncated response if its retry over TCP exceeds this timeout, by default one second.
        Hashtable<String, String> settings = new Hashtable<>();
        settings.put("com.sun.jndi.dns.timeout.initial", "10000");
        InitialDirContext context = new InitialDirContext(settings);
        return Collections.list(context.getAttributes(url, new String[] {type}).get(type).getAll());
    }
}
