import java.net.InetAddress;
import java.net.UnknownHostException;

/** Looks up names as Java applications do. */
public class Lookup {
    public static void main(String[] names) {
        for (String name : names) {
            try {
                for (InetAddress address : InetAddress.getAllByName(name)) {
                    System.out.println(name + " " + address.getHostAddress());
                }
            } catch (UnknownHostException error) {
                System.err.println(error);
            }
        }
    }
}
