package billing;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import dev.rsc.spring.RscTest;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.simple.JdbcClient;

@SpringBootTest
@RscTest
@Import(TestDatabase.class)
class OutboxTest {
    @Autowired Orders orders;
    @Autowired JdbcClient database;

    @Test
    void keyThatCannotBeEncodedFailsItsTransaction() {
        var halfASurrogatePair = "\ud83d";

        assertThatThrownBy(() -> orders.place(new Orders.NewOrder(halfASurrogatePair, 1200)))
                .hasMessageContaining("not valid Unicode");

        var order = database.sql("SELECT id FROM orders WHERE id = ?").param(halfASurrogatePair);
        assertThat(order.query(String.class).list()).isEmpty();
    }
}
