package cacheservice;

import cacheservice.driver.v1.ExchangeRequest;
import cacheservice.driver.v1.ExchangeResponse;
import cacheservice.driver.v1.FlatRequest;
import cacheservice.driver.v1.FlatResponse;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.GetResultColumns;
import cacheservice.driver.v1.HeldLease;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.KeyOperations;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.LeaseAt;
import cacheservice.v1.Attempt;
import cacheservice.v1.GetOutcome;

/**
 * Loads the classes of the messages between the grant of a lease and its first renewal. A lease has
 * a second for that, of which a JVM that starts on a busy machine would spend most on loading them.
 */
final class WarmUp {
  private WarmUp() {}

  static void loadMessages() {
    var renewal = KeyOperation.newBuilder().setRenew(HeldLease.newBuilder());
    ExchangeRequest.newBuilder()
        .setFlat(FlatRequest.newBuilder())
        .setAttempt(Attempt.newBuilder())
        .setOperations(KeyOperations.newBuilder().addOperations(renewal))
        .build()
        .toByteString();
    ExchangeResponse.newBuilder()
        .setFlat(FlatResponse.newBuilder())
        .setGet(GetResultColumns.newBuilder().addLeases(LeaseAt.newBuilder()))
        .build();
    KeyResult.newBuilder()
        .setGet(GetResponse.newBuilder().setOutcome(GetOutcome.GET_OUTCOME_MISS))
        .build();
  }
}
