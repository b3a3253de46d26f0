// Enqueues one job for itself, and verifies its callback. docs/guides/other-languages.md explains how to run it.
import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.*;
import java.io.IOException;
import java.net.*;
import java.net.http.*;
import java.security.*;
import java.time.*;
import java.util.*;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

public class Shop {
    static synchronized boolean isSigned(Mac mac, Headers headers, byte[] body) {
        String sentAt = Objects.toString(headers.getFirst("webhook-timestamp"), "");
        if (!sentAt.matches("[0-9]{1,12}") || Math.abs(Instant.now().getEpochSecond() - Long.parseLong(sentAt)) > 300) {
            return false;
        }
        mac.update((headers.getFirst("webhook-id") + "." + sentAt + ".").getBytes(UTF_8));
        byte[] expected = ("v1," + Base64.getEncoder().encodeToString(mac.doFinal(body))).getBytes(UTF_8);
        String[] signatures = Objects.toString(headers.getFirst("webhook-signature"), "").split(" "); // two during a rotation
        return Arrays.stream(signatures).anyMatch(each -> MessageDigest.isEqual(expected, each.getBytes(UTF_8)));
    }

    static void enqueue(String idempotencyKey, String job) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder(URI.create(System.getenv("WHEELSCHED_URL") + "/v1/jobs"))
            .header("Authorization", "Bearer " + System.getenv().getOrDefault("WHEELSCHED_TOKEN", ""))
            .header("Content-Type", "application/json")
            .header("Idempotency-Key", idempotencyKey)
            .timeout(Duration.ofSeconds(30))
            .POST(HttpRequest.BodyPublishers.ofString(job));
        var response = HttpClient.newHttpClient().send(request.build(), HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() >= 300) {
            throw new IOException(response.statusCode() + ": " + response.body());
        }
    }

    static Mac macOf(String secret) throws GeneralSecurityException {
        if (secret == null || !secret.startsWith("whsec_")) {
            return null;
        }
        try {
            Mac mac = Mac.getInstance("HmacSHA256");
            mac.init(new SecretKeySpec(Base64.getDecoder().decode(secret.substring("whsec_".length())), "HmacSHA256"));
            return mac;
        } catch (IllegalArgumentException emptyOrNotBase64) {
            return null;
        }
    }

    public static void main(String[] args) throws Exception {
        Mac mac = macOf(System.getenv("SIGNING_SECRET"));
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 9000), 0);
        server.createContext("/paid", exchange -> {
            byte[] body = exchange.getRequestBody().readNBytes(64 << 20); // the largest payload
            int status = 401;
            if (mac == null) {
                System.err.println("invalid signing secret: check SIGNING_SECRET");
                status = 503;
            } else if (isSigned(mac, exchange.getRequestHeaders(), body)) {
                System.out.println(new String(body, UTF_8));
                status = 200;
            }
            exchange.sendResponseHeaders(status, -1);
            exchange.close();
        });
        server.start();
        enqueue("paid-4712", """
            {"queue": "hooks", "payload": {"order": 4712}, "target": {"type": "http", "url": "http://127.0.0.1:9000/paid"}}""");
    }
}
