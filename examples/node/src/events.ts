export const ORDER_EVENTS = "order-events";

/** The key of this event is its customer's ID. */
export interface OrderPlaced {
  customerId: string;
  orderId: string;
  cents: number;
}
