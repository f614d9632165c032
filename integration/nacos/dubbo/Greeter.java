// The Dubbo service. It is a top-level type because application-level discovery mishandles a `$` in its name.
package app;

public interface Greeter {
    String greet();
}
