package billing;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.RollbackOn;

/** An order goes from {@link Orders} through the {@link Outbox}, the relay and a stream to {@link Invoices}. */
@SpringBootApplication
// By default, Spring commits after a checked exception.
@EnableTransactionManagement(rollbackOn = RollbackOn.ALL_EXCEPTIONS)
public class Application {
    public static void main(String[] arguments) {
        SpringApplication.run(Application.class, arguments);
    }
}
