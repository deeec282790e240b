// Package request sends requests to etcd so that one slow or silent member delays them only
// briefly.
//
// After four times the usual latency, the client sends an unanswered request again, to the next
// member. The first attempt stays pending, and the first answer counts. After a transient error,
// the client pauses and retries.
//
// etcd may therefore receive a request more than once. Every caller must recognise the effect of
// its own earlier attempts. Result reports when there may be such an effect.
package request
