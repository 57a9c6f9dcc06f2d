package dev.rsc;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Instant;
import java.util.List;
import org.junit.jupiter.api.Test;

class JsonCodecTest {
    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "type")
    @JsonSubTypes(@JsonSubTypes.Type(name = "refund", value = Refund.class))
    interface Event {}

    record Refund(long cents) implements Event {}

    record Payment(long cents) {}

    record Flag(boolean paid) {}

    record Numbers(Long boxed, Integer small, BigInteger big, List<Integer> list, long[] array, byte[] bytes) {}

    record Fractions(double rate, BigDecimal price, Object any, Instant at) {}

    private static <T> T decode(String json, Class<T> type) throws IOException {
        return type.cast(new JsonCodec().decode(json.getBytes(UTF_8), type));
    }

    private static String errorOf(String json, Class<?> type) {
        return assertThrows(DecodeException.class, () -> decode(json, type), json).getMessage();
    }

    @Test
    void primitiveGetsNoInventedValue() {
        for (var field : List.of("\"cents\":19.99", "\"cents\":null", "", "\"cents\":\"\"", "\"cents\":\"null\"")) {
            var error = errorOf("{" + field + "}", Payment.class);
            assertTrue(error.contains("[\"cents\"]") && error.contains("box it as Long"), error);
            assertFalse(error.contains("19"), error);
        }
        var error = errorOf("{}", Flag.class);
        assertTrue(error.contains("[\"paid\"]") && error.contains("box it as Boolean"), error);
    }

    @Test
    void noIntegerTypeDropsAFraction() {
        var fields = List.of("\"boxed\":1.5", "\"small\":1e-1", "\"big\":1.5", "\"list\":[1.5]", "\"array\":[1,1.5]");
        for (var field : fields) {
            var error = errorOf("{" + field + "}", Numbers.class);
            assertTrue(error.contains("whole number"), error);
        }
        errorOf("{\"cents\":19.99,\"type\":\"refund\"}", Event.class);
        errorOf("{\"cents\":1.0000000000000000001}", Payment.class);
        errorOf("19.99", Long.class);
    }

    @Test
    void wholeNumberThatIsTooLargeIsRefused() {
        errorOf("{\"cents\":1e19}", Payment.class);
        errorOf("{\"small\":3e9}", Numbers.class);
        errorOf("{\"array\":[1e19]}", Numbers.class);
        errorOf("{\"big\":1e999999999}", Numbers.class);
        errorOf("{\"cents\":1e19,\"type\":\"refund\"}", Event.class);
    }

    @Test
    void wholeNumberIsReadInAnyNotation() throws IOException {
        assertEquals(new Payment(20), decode("{\"cents\":20.0}", Payment.class));
        assertEquals(new Payment(0), decode("{\"cents\":0.00}", Payment.class));
        assertEquals(new Payment(9_007_199_254_740_993L), decode("{\"cents\":9007199254740993.0}", Payment.class));
        assertEquals(new Refund(20), decode("{\"cents\":2e1,\"type\":\"refund\"}", Event.class));

        var json = "{\"boxed\":20.0,\"big\":1e2,\"list\":[1.0,2],\"array\":[3,4.0],\"bytes\":\"AQI=\"}";
        var numbers = decode(json, Numbers.class);
        assertEquals(20L, numbers.boxed());
        assertEquals(null, numbers.small());
        assertEquals(BigInteger.valueOf(100), numbers.big());
        assertEquals(List.of(1, 2), numbers.list());
        assertArrayEquals(new long[] {3, 4}, numbers.array());
        assertArrayEquals(new byte[] {1, 2}, numbers.bytes());
    }

    @Test
    void otherTypesKeepTheirFractions() throws IOException {
        var expected = new Fractions(0.5, new BigDecimal("20.0"), 20.0, Instant.ofEpochMilli(1_500));
        assertEquals(expected, decode("{\"rate\":0.5,\"price\":20.0,\"any\":20.0,\"at\":1.5}", Fractions.class));
    }

    @Test
    void applicationsMapperKeepsItsSettings() throws IOException {
        var codec = new JsonCodec(new ObjectMapper());
        assertEquals(new Payment(0), codec.decode("{}".getBytes(UTF_8), Payment.class));
    }
}
