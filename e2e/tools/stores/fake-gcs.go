// Serves fake-gcs-server with one bucket: fake-gcs ADDRESS BUCKET
package main

import (
	"log"
	"net/http"
	"os"

	"github.com/fsouza/fake-gcs-server/fakestorage"
)

func main() {
	address, bucket := os.Args[1], os.Args[2]
	server, err := fakestorage.NewServerWithOptions(fakestorage.Options{NoListener: true, Scheme: "http", PublicHost: address})
	if err != nil {
		log.Fatal(err)
	}
	server.CreateBucketWithOpts(fakestorage.CreateBucketOpts{Name: bucket})
	log.Fatal(http.ListenAndServe(address, http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		// It accepts uploads of the XML API only at signed URLs, whose signature it does not check. Unlike Google, it then
		// returns no ETag.
		if request.Method == http.MethodPut {
			request.URL.RawQuery += "&X-Goog-Algorithm=none"
			response.Header().Set("ETag", `"uploaded"`)
		}
		server.HTTPHandler().ServeHTTP(response, request)
	})))
}
